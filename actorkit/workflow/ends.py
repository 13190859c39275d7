"""Ends (a shell): whoever waits for the end of a run, wherever that is run.

The node that runs it is told who waits, and tells them. That may get lost, so the run itself is asked now and then.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any, Final, cast

import msgspec

from actorkit.errors import OutcomeUnknown, Overloaded, Unavailable
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.persistence.declaration import entity_type_of
from actorkit.remoting.events import Peer
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.region import Region
from actorkit.workflow.execution import Follower
from actorkit.workflow.history import RunHistory
from actorkit.workflow.listening import Listening

__all__ = ["Ends"]

_ENDING: Final = entity_type_of(RunHistory).handlers["ending"]
_ASK_FIRST_S: Final = 0.25
_ASK_MAX_S: Final = 5.0
_FOLLOWED_MAX: Final = 100_000
"""Runs that other nodes wait for. Those who wait for more of them have to ask."""


class RunFollowed(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run-followed"):
    """Tells the owner of a run's shard that the sender waits for the run's end."""

    stream: str


class RunEnded(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run-ended"):
    """Tells a waiting node that a run has ended. Either the result or the refusal is empty."""

    stream: str
    result: bytes
    refusal: bytes


class Ends(Follower):
    """Follows runs for the program around the workflows."""

    def __init__(self, region: Region, remoting: Remoting, listening: Listening) -> None:
        self._region = region
        self._remoting = remoting
        self.listen = listening.listen
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[str, dict[asyncio.Future[tuple[bytes, bytes] | None], None]] = {}
        """The callers that wait here, by stream."""
        self._followed: dict[str, dict[str, None]] = {}
        """The addresses of nodes with waiting callers, by stream."""
        remoting.register(RunFollowed, self._is_followed)
        remoting.register(RunEnded, lambda _, message: self._told(message.stream, message.result, message.refusal))

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        return self._region.begin(call)

    async def follow(self, pid: PersistenceId, *, has_ended: bool) -> tuple[bytes, bytes]:
        """Waits until the run has ended. What keeps it from answering is waited out: whoever has less time than that
        sets a timeout."""
        stream = str(pid)
        wait_s = 0.0 if has_ended else _ASK_FIRST_S
        while True:
            if wait_s and (ending := await self._wait(stream, wait_s)) is not None:
                return ending
            wait_s = min(max(2 * wait_s, _ASK_FIRST_S), _ASK_MAX_S)
            try:
                ending = cast("tuple[bytes, bytes] | None", await self._ask(pid))
            except (Unavailable, Overloaded, OutcomeUnknown):
                continue
            if ending is not None:
                return ending

    def _ask(self, pid: PersistenceId) -> asyncio.Future[Any]:
        return self._region.begin(Call(self._region, pid, _ENDING, ()))

    async def _wait(self, stream: str, within_s: float) -> tuple[bytes, bytes] | None:
        """Waits until this node is told."""
        future: asyncio.Future[tuple[bytes, bytes] | None] = self._loop.create_future()
        waiting = self._waiting.setdefault(stream, {})
        waiting[future] = None
        if (owner := self._region.routing.owner(self._region.shard_of(stream))) is not None:
            self._remoting.send(owner, RunFollowed(stream))
        timer = self._loop.call_later(within_s, _give_up, future)
        try:
            return await future
        finally:
            timer.cancel()
            waiting.pop(future, None)
            if not waiting:
                self._waiting.pop(stream, None)

    def ended(self, stream: str, result: bytes, refusal: bytes) -> None:
        """Tells those who wait for a run that it has ended here, durably."""
        self._told(stream, result, refusal)
        for address in self._followed.pop(stream, ()):
            self._remoting.send(address, RunEnded(stream, result, refusal))

    def _told(self, stream: str, result: bytes, refusal: bytes) -> None:
        for future in self._waiting.get(stream, ()):
            if not future.done():
                future.set_result((result, refusal))

    def _is_followed(self, peer: Peer, message: RunFollowed) -> None:
        stream = message.stream
        if not self._region.shard_of(stream).direct:
            return
        if len(self._followed) < _FOLLOWED_MAX:
            self._followed.setdefault(stream, {})[peer.address] = None
        # It may have ended before.
        self._ask(PersistenceId.parse(stream)).add_done_callback(partial(self._asked, stream))

    def _asked(self, stream: str, answer: asyncio.Future[tuple[bytes, bytes] | None]) -> None:
        if not answer.cancelled() and answer.exception() is None and (ending := answer.result()) is not None:
            self.ended(stream, *ending)


def _give_up(future: asyncio.Future[Any]) -> None:
    if not future.done():
        future.set_result(None)
