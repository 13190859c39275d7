"""Listening (a shell): whoever listens to what a run says, on whatever node.

It asks the node that runs it for what comes after an offset, which answers as soon as there is something, or after a
while: so nothing has to be remembered of those who have gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Final, Protocol

import msgspec

from actorkit.errors import CallError, JournalError
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Journal
from actorkit.persistence.calls import Call
from actorkit.persistence.declaration import entity_type_of
from actorkit.remoting.events import Peer
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.region import Region
from actorkit.workflow.history import HANDLERS, RunHistory, Situation
from actorkit.workflow.parts import Part, Tail, decode_part
from actorkit.workflow.records import PartsPublished

__all__ = ["Listening"]

_PAGE_MAX_BYTES: Final = 1 << 18
_LISTENERS_MAX: Final = 10_000
_WAIT_S: Final = 10.0
"""The longest wait for new parts before the listener asks again."""
_AGAIN_S: Final = 0.1
_PAGE_EVENTS: Final = 1_000

_codec: Final = entity_type_of(RunHistory).codec


class PartsAsked(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run-parts-asked"):
    """Asks the owner of a run's shard for the run's parts from this offset on."""

    number: int
    stream: str
    offset: int
    life: str


class PartsTold(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run-parts"):
    """The answer: perhaps nothing new."""

    number: int
    first: int
    parts: tuple[bytes, ...]
    life: str
    ended: bool = False


class ActiveRuns(Protocol):
    """The runs that are under way here."""

    def tail(self, stream: str) -> Tail | None:
        """The parts that a run has published and not stored; ``None``: it is not under way here."""
        ...


class Listening:
    """Listens, and tells those who listen."""

    def __init__(self, region: Region, journal: Journal, remoting: Remoting) -> None:
        self._region = region
        self.journal = journal
        self._remoting = remoting
        self._loop = asyncio.get_running_loop()
        self.source: ActiveRuns
        self._number = 0
        self._asked: dict[int, asyncio.Future[PartsTold]] = {}
        self._listeners: dict[str, dict[asyncio.Future[None], None]] = {}
        """The answers that wait for new parts, by stream."""
        remoting.register(PartsAsked, self._is_asked)
        remoting.register(PartsTold, self._is_told)

    async def listen(self, pid: PersistenceId, offset: int) -> AsyncIterator[Part]:
        """Yields what the run has said from that offset on, and what it says, until it has ended.

        A run that has not started is waited for.
        """
        life = ""
        while True:
            told = await self._ask(str(pid), offset, life)
            if told is None:
                await asyncio.sleep(_AGAIN_S)
                continue
            life = told.life
            for offset, part in enumerate(told.parts, told.first):
                yield Part(offset, decode_part(part))
            offset = told.first + len(told.parts)
            if told.ended:
                return

    async def _ask(self, stream: str, offset: int, life: str) -> PartsTold | None:
        shard = self._region.shard_of(stream)
        number = self._number = self._number + 1
        asked = PartsAsked(number, stream, offset, life)
        if shard.direct:
            return await self._answer(asked)
        owner = self._region.routing.owner(shard)
        if owner is None:
            return None
        future = self._asked[number] = self._loop.create_future()
        try:
            if not self._remoting.send(owner, asked):
                return None
            async with asyncio.timeout(_WAIT_S + 1):
                told: PartsTold = await future
            return told
        except TimeoutError:
            return None
        finally:
            del self._asked[number]

    def _is_told(self, _: Peer, told: PartsTold) -> None:
        future = self._asked.get(told.number)
        if future is not None and not future.done():
            future.set_result(told)

    def _is_asked(self, peer: Peer, asked: PartsAsked) -> None:
        if len(self._listeners) < _LISTENERS_MAX:
            self._region.begin_task(self._reply(peer.address, asked), "actorkit.parts")

    async def _reply(self, address: str, asked: PartsAsked) -> None:
        told = await self._answer(asked)
        if told is not None:
            self._remoting.send(address, told)

    def changed(self, stream: str) -> None:
        """Wakes the listeners of a run that has published, has ended, or is not under way here any more."""
        for future in self._listeners.pop(stream, ()):
            if not future.done():
                future.set_result(None)

    async def _answer(self, asked: PartsAsked) -> PartsTold | None:
        """Returns the parts, as soon as there are any, or after a while; ``None``: that cannot be told now."""
        until_s = self._loop.time() + _WAIT_S
        while True:
            something_new = self._loop.create_future()
            listeners = self._listeners.setdefault(asked.stream, {})
            listeners[something_new] = None
            try:
                told = await self._look(asked)
                if told.parts or told.ended or told.first < asked.offset or self._loop.time() >= until_s:
                    return told
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(until_s):
                        await something_new
            except (CallError, JournalError):
                return None
            finally:
                del listeners[something_new]
                if not listeners and self._listeners.get(asked.stream) is listeners:
                    del self._listeners[asked.stream]

    async def _look(self, asked: PartsAsked) -> PartsTold:
        stream = asked.stream
        call: Call[Situation] = Call(self._region, PersistenceId.parse(stream), HANDLERS["situation"], ())
        situation = await call
        tail = self.source.tail(stream)
        stored = situation.published if tail is None else tail.first
        life = "" if tail is None else tail.life
        # What was not stored is not what it was, if it was said by another drive.
        offset = min(asked.offset, stored) if asked.life != life else asked.offset
        parts = await self._stored(stream, situation, offset) if offset < stored else []
        if offset + len(parts) >= stored and tail is not None and tail.first == stored:
            parts += tail.parts[offset + len(parts) - stored :]
        ended = bool(situation.began_at) and situation.is_over and offset + len(parts) >= situation.published
        return PartsTold(asked.number, offset, tuple(parts), life, ended)

    async def _stored(self, stream: str, situation: Situation, offset: int) -> list[bytes]:
        """A page of what is stored from that offset on."""
        found: list[bytes] = []
        after, size = 0, 0
        while size < _PAGE_MAX_BYTES:
            page = await self.journal.read_events(stream, after=after, limit=_PAGE_EVENTS)
            if not page.sequences:
                break
            after = page.sequences[-1]
            for kind, payload in zip(page.kinds, page.payloads, strict=True):
                if kind[0] == PartsPublished.event_name:
                    event: PartsPublished = _codec.decode(*kind, payload)
                    new = event.parts[max(offset + len(found) - event.first, 0) :]
                    found += new
                    size += sum(map(len, new))
        return found
