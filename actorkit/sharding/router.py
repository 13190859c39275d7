"""Router (a shell): carries out what routing decides, for the calls of this process whose shards others may own.

What goes wrong with one call ends that call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Container, Iterable
from typing import Any

import msgspec

from actorkit.errors import CallError, OutcomeUnknown, Unavailable, WireError
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.effects import Effects
from actorkit.sharding.messages import RemoteCall, RemoteReply, RemoteReturn
from actorkit.sharding.routing import Deliver, Effect, Fail, Routing, SendCall

__all__ = ["Router"]


class Router:
    """The sender's side of a region."""

    def __init__(
        self,
        routing: Routing,
        *,
        remoting: Remoting,
        deliver: Callable[[Call[Any]], None],
        drives: Callable[[Call[Any]], bool],
        look: Callable[[], None],
        margin_s: float,
    ) -> None:
        """``deliver`` takes a call to its entity here, ``drives`` says if a step of a workflow is still this node's to
        take, ``look`` reads in the store who owns what. ``margin_s`` of the
        time that remains for a call is left for the way back."""
        self._routing = routing
        self._remoting = remoting
        self._send = remoting.send
        self._deliver = deliver
        self._drives = drives
        self._look = look
        self._margin_s = margin_s
        self._loop = asyncio.get_running_loop()
        self._effects = Effects(routing, self._do)
        self.sent = 0
        """Count of calls sent to other nodes, repetitions included."""

    def close(self) -> None:
        """Stops sending, and ends the calls that are held back."""
        self._effects.cancel_timer()
        for call in self._routing.give_up():
            call.give_up("its node has stopped")

    @property
    def pipelines(self) -> Container[PersistenceId]:
        """Entities of which calls are on their way, which a new one must not overtake. Always up to date."""
        return self._routing.pipelines

    @property
    def pending(self) -> int:
        """The number of calls that are held back, or sent and not answered."""
        return self._routing.count

    def owner(self, shard: int) -> str | None:
        """The address of the other node to which calls of the shard go now, if there is one."""
        return self._routing.owner(shard)

    # -------------------------------------------------------------------------------------------------------- inputs

    def submit(self, shard: int, call: Call[Any]) -> None:
        self._routing.submit(self._loop.time(), call, shard)
        self._effects.carry_out()

    def members(self, addresses: Collection[str], *, has_owners: bool) -> None:
        """Takes the addresses of all living members, and whether any of them may own shards."""
        self._routing.members(self._loop.time(), addresses, has_owners=has_owners)
        self._effects.carry_out()

    def acquired(self, shard: int, tenure: int) -> None:
        self._routing.acquired(shard, tenure)
        self._effects.carry_out()

    def released(self, shard: int) -> None:
        self._routing.released(shard)

    def told(self, address: str, shards: Iterable[tuple[int, int]]) -> None:
        """Notes that a node owns these shards, each since that tenure."""
        self._routing.told(address, shards)
        self._effects.carry_out()

    def connected(self, address: str) -> None:
        self._routing.connected(address)
        self._effects.carry_out()

    def disconnected(self, address: str) -> None:
        self._routing.disconnected(self._loop.time(), address)
        self._effects.carry_out()

    def returned(self, address: str, message: RemoteReturn) -> None:
        self._routing.returned(self._loop.time(), address, message.numbers, frozenset(message.acted))
        self._effects.carry_out()

    def answered(self, address: str, message: RemoteReply) -> None:
        call = self._routing.answered(address, message.number)
        if call is not None:
            _end(call, message)
        self._effects.carry_out()

    # ------------------------------------------------------------------------------------------------------- effects

    def _do(self, effect: Effect) -> None:
        if type(effect) is SendCall:
            self._send_call(effect)
        elif type(effect) is Deliver:
            self._deliver(effect.call)
        elif type(effect) is Fail:
            effect.call.fail(effect.error)
        else:
            self._look()

    def _send_call(self, effect: SendCall) -> None:
        call = effect.call
        now_s = self._loop.time()
        remaining_s = call.deadline - now_s - self._margin_s
        failure: CallError
        if not self._drives(call):
            failure = Unavailable(str(call.pid), "its workflow is not run here any more")
        elif remaining_s > 0:
            call.progress = "running"
            try:
                if self._send(effect.node, _message(effect, remaining_s, now_s - call.begun_s)):
                    self.sent += 1
                    return
                failure = self._remoting.full(effect.node)
            except WireError as error:
                failure = Unavailable(str(call.pid), f"it cannot be sent to {effect.node}: {error}")
        else:
            failure = Unavailable(str(call.pid), "too little time was left to send it")
        self._routing.answered(effect.node, effect.number)
        call.progress = "queued"
        call.fail(failure)


def _message(effect: SendCall, remaining_s: float, age_s: float) -> RemoteCall:
    call = effect.call
    signature, args = call.handler.signature, call.args
    return RemoteCall(
        effect.number,
        effect.shard,
        effect.tenure,
        call.pid.type,
        call.pid.id,
        call.handler.name,
        signature.encode(args),
        call.command_id,
        remaining_s,
        call.attempt,
        call.key,
        call.trace,
        age_s,
        signature.digest(args) if signature.may_be_cut else b"",
        call.driver,
    )


def _end(call: Call[Any], message: RemoteReply) -> None:
    if message.failure is not None:
        call.fail(message.failure.error())
        return
    try:
        reply = call.handler.signature.reply.decode(message.reply)
    except (msgspec.MsgspecError, ValueError, TypeError) as error:
        call.fail(OutcomeUnknown(str(call.pid), f"its reply cannot be read here: {error}"))
    else:
        call.reply(reply)
