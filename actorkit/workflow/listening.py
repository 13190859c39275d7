"""Listening: delivers a run's streamed output to readers on any node.

A reader long-polls the run's owner for the parts after an offset. The owner answers as soon as there are any, or after
a timeout. So it keeps no state for readers that have gone.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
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
from actorkit.workflow.parts import Cursor, Part, Tail, decode_part
from actorkit.workflow.records import PartsPublished

__all__ = ["Listening"]

_PAGE_MAX_BYTES: Final = 1 << 18
_LISTENERS_MAX: Final = 10_000
_WAIT_S: Final = 10.0
"""The longest wait for new parts before the listener asks again."""
_AGAIN_S: Final = 0.1
_PAGE_EVENTS: Final = 1_000
_FIRST_SPAN_EVENTS: Final = 64

_codec: Final = entity_type_of(RunHistory).codec


class PartsAsked(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run-parts-asked"):
    """Asks the owner of a run's shard for the run's parts from this offset on."""

    number: int
    stream: str
    offset: int
    life: str
    channel: str = ""
    confirmed: int = -1
    """The offset from which the listener's parts may have been replaced in another life; -1: unknown."""


class PartsTold(msgspec.Struct, frozen=True, array_like=True, gc=False, tag="run-parts"):
    """The reply to ``PartsAsked``. It may have no new parts."""

    number: int
    first: int
    parts: tuple[bytes, ...]
    life: str
    ended: bool = False
    channel: str = ""
    stored: int = -1
    """The number of stored parts, which are final; -1: unknown."""


class ActiveRuns(Protocol):
    """The runs that this node is executing."""

    def tail(self, stream: str, channel: str) -> Tail | None:
        """The parts that a run has published in a channel and not stored; ``None``: there are none here."""
        ...


class Listening:
    """Reads the parts of runs, and serves them to other nodes."""

    def __init__(self, region: Region, journal: Journal, remoting: Remoting) -> None:
        self._region = region
        self.journal = journal
        self._remoting = remoting
        self._loop = asyncio.get_running_loop()
        self.source: ActiveRuns
        self._number = 0
        self._asked: dict[int, asyncio.Future[PartsTold]] = {}
        self._listeners: dict[str, dict[asyncio.Future[None], str]] = {}
        """The answers that wait for new parts, each with its channel, by stream."""
        remoting.register(PartsAsked, self._is_asked)
        remoting.register(PartsTold, self._is_told)

    async def listen(self, pid: PersistenceId, offset: int, channel: str) -> AsyncIterator[Part]:
        """Yields the parts of a channel from that offset on until the run has ended. Waits for the run to start."""
        async for first, parts in self.pages(pid, offset, channel):
            for number, part in enumerate(parts, first):
                yield Part(number, decode_part(part))

    async def pages(self, pid: PersistenceId, offset: int, channel: str) -> AsyncIterator[tuple[int, Sequence[bytes]]]:
        """Yields an offset with the encoded parts that replace everything from there on, until the run has ended."""
        cursor, life = Cursor(offset), ""
        while True:
            self._number += 1
            told = await self._ask(PartsAsked(self._number, str(pid), cursor.offset, life, channel, cursor.confirmed))
            # A node of the previous release knows no channels, and answers for the unnamed one.
            if told is None or told.channel != channel:
                await asyncio.sleep(_AGAIN_S)
                continue
            life = told.life
            stored = told.first + len(told.parts) if told.stored < 0 else told.stored
            yield cursor.advance(told.first, told.parts, stored)
            if told.ended:
                return

    async def _ask(self, asked: PartsAsked) -> PartsTold | None:
        shard, number = self._region.shard_of(asked.stream), asked.number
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

    def changed(self, stream: str, channel: str | None = None) -> None:
        """Wakes the listeners of a channel that has changed, or of all channels of a run."""
        for future, listens_to in self._listeners.get(stream, {}).items():
            if channel in (None, listens_to) and not future.done():
                future.set_result(None)

    async def _answer(self, asked: PartsAsked) -> PartsTold | None:
        """Returns the parts, as soon as there are any, or after a while; ``None``: that cannot be told now."""
        until_s = self._loop.time() + _WAIT_S
        while True:
            something_new = self._loop.create_future()
            listeners = self._listeners.setdefault(asked.stream, {})
            listeners[something_new] = asked.channel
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
        stream, channel = asked.stream, asked.channel
        call: Call[Situation] = Call(self._region, PersistenceId.parse(stream), HANDLERS["situation"], ())
        situation = await call
        published = situation.channels.get(channel, (0, 0))[0] if channel else situation.published
        tail = self.source.tail(stream, channel)
        stored = published if tail is None else tail.first
        life = "" if tail is None else tail.life
        offset = asked.offset
        if asked.life != life or tail is None:
            # Parts that were not stored may have been replaced by another attempt or another drive.
            offset = min(offset, stored, offset if asked.confirmed < 0 else asked.confirmed)
        parts: list[bytes] = []
        if offset < stored:
            offset, parts = await self._stored(stream, channel, offset, situation.version)
            # Retention may have removed them all.
            offset = offset if parts else stored
        if offset + len(parts) >= stored and tail is not None and (tail.first, tail.life) == (stored, life):
            parts += _page(tail.parts, offset + len(parts) - stored)
        ended = bool(situation.began_at) and situation.is_over and offset + len(parts) >= published
        return PartsTold(asked.number, offset, tuple(parts), life, ended, channel, published)

    async def _stored(self, stream: str, channel: str, offset: int, version: int) -> tuple[int, list[bytes]]:
        """A page of the stored parts from that offset on, and its offset, which is later if retention has removed
        parts. The search starts at the newest events."""
        span = _FIRST_SPAN_EVENTS
        while True:
            after = max(version - span, 0)
            first, found = await self._read(stream, channel, offset, after)
            if found or not after:
                return first, found
            span *= 8

    async def _read(self, stream: str, channel: str, offset: int, after: int) -> tuple[int, list[bytes]]:
        """The same from the events after a sequence number. Empty if the part at ``offset`` is not among them."""
        found: list[bytes] = []
        size, is_whole = 0, not after
        while (page := await self.journal.read_events(stream, after=after, limit=_PAGE_EVENTS)).sequences:
            after = page.sequences[-1]
            for kind, payload in zip(page.kinds, page.payloads, strict=True):
                if kind[0] != PartsPublished.event_name:
                    continue
                event: PartsPublished = _codec.decode(*kind, payload)
                if event.channel == channel:
                    skip = offset + len(found) - event.first
                    if skip < 0 and (found or not is_whole):
                        return offset, found
                    offset = event.first if skip < 0 else offset
                    new = (event.channel_parts if channel else event.parts)[max(skip, 0) :]
                    found += new
                    size += sum(map(len, new))
                    if size >= _PAGE_MAX_BYTES:
                        return offset, found
        return offset, found


def _page(parts: list[bytes], start: int) -> list[bytes]:
    """The parts from that index on that fit into one answer."""
    end, size = start, 0
    while end < len(parts) and size < _PAGE_MAX_BYTES:
        size += len(parts[end])
        end += 1
    return parts[start:end]
