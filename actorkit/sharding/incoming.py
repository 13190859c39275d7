"""Incoming (a shell): calls that other regions have sent to the shards that are owned here.

A call runs only where it names the present tenure of its shard; all others are returned. So are those that were taken
and cannot be run after all, because the shard has moved on: their senders keep the order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from math import inf
from typing import Any, Final

import msgspec

from actorkit.errors import CallError, ConfigurationError, HandlerFailed, OutcomeUnknown, Unavailable, WireError
from actorkit.ids import PersistenceId, shard_of
from actorkit.persistence.calls import Call
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.messages import (
    Failure,
    RemoteCall,
    RemoteReply,
    RemoteReturn,
    failure_of,
)
from actorkit.sharding.region import Region

__all__ = ["Incoming"]

_SMALL_BYTES: Final = 1_000
"""A reply of this size is always sent: saying that it finds no room would take as much."""
_FILL: Final = {"query": 0.5, "command": 4.0}
"""The limit up to which larger replies may fill the queue to their node, in multiples of its bounds. A query's replies
leave room for others; one that does not fit is made again when it is wanted. What a command has answered exists only
there and in the journal, so it waits."""


class Incoming:
    """The owner's side of a region."""

    def __init__(
        self,
        region: Region,
        *,
        shards: int,
        accepts: Callable[[int, int], bool],
        remoting: Remoting,
    ) -> None:
        """``accepts(shard, tenure)`` says whether a shard is owned here under that tenure, and takes calls."""
        self._region = region
        self._here = region.memory.here
        self._shards = shards
        self._accepts = accepts
        self._remoting = remoting
        self._taken: dict[str, dict[int, Call[Any]]] = {}
        """Calls that were taken and have not ended, by sender and number."""
        self._returns: dict[str, list[tuple[int, bool]]] = {}
        """Calls to return after this turn of the loop, by sender: each one's number, and whether it may be stored."""
        self.received = 0
        """Count of calls received from other nodes, repetitions included."""

    def call(self, sender: str, message: RemoteCall) -> None:
        """Takes a call from the region at that address."""
        self.received += 1
        pid = PersistenceId(message.entity_type, message.entity_id)
        try:
            handler = self._region.handler(message.entity_type, message.handler)
            args = handler.signature.decode_sent(message.arguments, message.digest)
            entity = self._here.get(pid)
            # Hashing takes long, and an entity that is in memory knows its shard.
            shard = shard_of(str(pid), self._shards) if entity is None else entity.shard.shard
            if message.shard != shard:
                raise ConfigurationError(f"{pid} is not in shard {message.shard}: the number of shards differs")
        except (ConfigurationError, msgspec.MsgspecError, ValueError, TypeError) as error:
            refusal = Unavailable(
                str(pid), f"the node at {self._remoting.address}, which owns it, cannot take it: {error}"
            )
            self._tell(sender, RemoteReply(message.number, failure=failure_of(refusal, str(pid))))
            return
        call = self._region.arrived(pid, handler, args, message)
        call.hand_back = partial(self._hand_back, sender, message)
        if self._region.is_stopping or not self._accepts(message.shard, message.tenure):
            call.hand_back(call)
            return
        taken = self._taken.get(sender)
        if taken is None:
            taken = self._taken[sender] = {}
        taken[message.number] = call
        call.future.add_done_callback(partial(self._ended, sender, message.number, call))
        self._region.enter(call)

    def disconnected(self, sender: str) -> None:
        """Withdraws the sender's calls that have not begun: they come again, and must not overtake others then."""
        for call in self._taken.pop(sender, {}).values():
            if call.progress == "queued":
                call.withdraw()

    def _ended(self, sender: str, number: int, call: Call[Any], future: asyncio.Future[Any]) -> None:
        """Replies to the sender of a call that has ended, unless it goes on elsewhere."""
        taken = self._taken.get(sender)
        if taken is not None:
            taken.pop(number, None)
        if not future.cancelled():
            self._reply(sender, number, call, future)

    def _reply(self, sender: str, number: int, call: Call[Any], future: asyncio.Future[Any]) -> None:
        error = future.exception()
        if error is None:
            try:
                reply = call.handler.signature.reply.encode(future.result())
            except Exception as unfit:  # noqa: BLE001 - what cannot be encoded is the handler's failure
                error = HandlerFailed(str(call.pid), f"its reply cannot be encoded: {unfit}")
            else:
                error = self._send_reply(sender, number, call, reply)
                if error is None:
                    return
        if isinstance(error, CallError):
            failure = failure_of(error, str(call.pid))
        else:
            failure = Failure("outcome-unknown", str(call.pid), f"it ended with {error!r}")
        try:
            self._tell(sender, RemoteReply(number, failure=failure))
        except WireError as unfit:
            unknown = OutcomeUnknown(str(call.pid), f"how it ended cannot travel: {unfit}")
            self._tell(sender, RemoteReply(number, failure=failure_of(unknown, str(call.pid))))

    def _send_reply(self, sender: str, number: int, call: Call[Any], reply: bytes) -> CallError | None:
        """Returns the error that the caller gets instead, where the reply cannot travel or finds no room."""
        kind = call.handler.kind
        fill = _FILL[kind] if len(reply) > _SMALL_BYTES else inf
        try:
            if self._remoting.send(sender, RemoteReply(number, reply), fill) or fill == inf:
                # What is always taken, except where nobody waits for it.
                return None
            full = self._remoting.full(sender, fill)
            if kind == "query":
                return full
            why = f"its reply of {len(reply)} bytes finds no room: {full.what} is at its limit ({full.limit})"
        except WireError as unfit:
            why = f"its reply cannot travel: {unfit}"
        return OutcomeUnknown(str(call.pid), f"it was executed, but {why}")

    def _tell(self, sender: str, message: RemoteReply | RemoteReturn) -> None:
        """Sends what its receiver waits for, however much waits for that already: there is at most one for each of its
        calls. Without a connection nobody waits, and the calls come again."""
        self._remoting.send(sender, message, inf)

    def _hand_back(self, sender: str, message: RemoteCall, call: Call[Any]) -> None:
        """Returns a call to its sender, with the others of this turn of the loop; the sender puts them in order."""
        call.withdraw()
        if not self._returns:
            asyncio.get_running_loop().call_soon(self._send_returns)
        self._returns.setdefault(sender, []).append((message.number, call.attempt > message.attempt))

    def _send_returns(self) -> None:
        returns, self._returns = self._returns, {}
        for sender, calls in returns.items():
            numbers = tuple(number for number, _ in calls)
            acted = tuple(number for number, has_acted in calls if has_acted)
            self._tell(sender, RemoteReturn(numbers, acted))
