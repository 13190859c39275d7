"""Listening: delivers a run's streamed output to readers on any node.

A reader long-polls the run's owner for the parts after an offset. The owner answers as soon as there are any, or after
a timeout. So it keeps no state for readers that have gone.

Each answer has a *life*, which the reader sends back. It names the newest cut of the channel and the attempt that is
publishing, so the owner can tell which of the reader's parts may have been replaced. After a restore, or if the run's
id is reused, any part may have been replaced; the life's *era* shows that.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from typing import Final, Protocol

import msgspec

from actorkit.errors import CallError, JournalError, Rejected
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Journal
from actorkit.persistence.calls import Call
from actorkit.remoting.events import Peer
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.region import Region
from actorkit.workflow.entity import HANDLERS, HistorySummary
from actorkit.workflow.parts import Cursor, Cut, Part, Position, Tail, decode_part
from actorkit.workflow.stored_parts import PAGE_MAX_BYTES, stored_page

__all__ = ["Listening"]

_LISTENERS_MAX: Final = 10_000
_WAIT_S: Final = 10.0
"""The longest wait for new parts before the listener asks again."""
_AGAIN_S: Final = 0.1
_NO_RUN: Final = "none"
"""The life of a run that has not started, or that retention has removed."""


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
    """The number of stored parts, which only a rewind can change; -1: unknown."""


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

    async def listen(self, pid: PersistenceId, start: Position, channel: str) -> AsyncIterator[Part]:
        """Yields the parts of a channel from that position on until the run has ended. Waits for the run to start.

        Only a part can make the reader drop others. So if parts are withdrawn and no new ones come, the last remaining
        part is delivered again, or a placeholder if there is none. Raises ``Rejected`` if the run is removed meanwhile.
        """
        stream, cursor, life, held = str(pid), Cursor(start.offset, start.confirmed), start.life, start.offset
        empty: str | bytes = ""
        repeats = False
        while True:
            asked = cursor.offset
            told, first, parts = await self._next(stream, channel, cursor, life)
            if told.life == _NO_RUN and life not in ("", _NO_RUN):
                raise Rejected(f"The rest of the parts of run {pid} cannot be read, because the run has been removed.")
            if not life and (told.ended or told.life == _NO_RUN):
                # A bare offset beyond the end does not prove that the reader has any parts.
                held = 0
            life = told.life
            for offset, data in enumerate(parts, first):
                held = offset + 1
                part = _part(offset, decode_part(data), Position(held, min(cursor.confirmed, held), life))
                empty = b"" if isinstance(part.value, bytes) else ""
                yield part
            end = first + len(parts)
            is_quiet, is_removed = not told.parts and told.first == asked, repeats and told.first > asked
            repeats = False
            if held > end and (told.ended or is_quiet or is_removed):
                if end and not is_removed:
                    cursor.step_back()
                    repeats = True
                    continue
                held, part = end, _part(end, empty, Position(end, min(cursor.confirmed, end), life))
                part.is_placeholder = True
                yield part
            if told.ended:
                return

    async def pages(self, pid: PersistenceId, offset: int, channel: str) -> AsyncIterator[tuple[int, Sequence[bytes]]]:
        """Yields encoded parts until the run has ended, each page with the number of earlier parts that remain."""
        cursor, life, held, skipped = Cursor(offset), "", 0, 0
        while True:
            told, first, parts = await self._next(str(pid), channel, cursor, life)
            # Retention may have removed parts.
            life, skipped = told.life, min(max(skipped, first - held), first)
            held = first - skipped + len(parts)
            yield first - skipped, parts
            if told.ended:
                return

    async def _next(
        self, stream: str, channel: str, cursor: Cursor, life: str
    ) -> tuple[PartsTold, int, Sequence[bytes]]:
        """Waits for the next answer. Returns it with an offset and the parts that replace everything from there on."""
        while True:
            self._number += 1
            told = await self._ask(PartsAsked(self._number, stream, cursor.offset, life, channel, cursor.confirmed))
            # A node of release 0.1.1 knows no channels, and answers for the unnamed one.
            if told is not None and told.channel == channel:
                stored = told.first + len(told.parts) if told.stored < 0 else told.stored
                return told, *cursor.advance(told.first, told.parts, stored)
            await asyncio.sleep(_AGAIN_S)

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
        call: Call[HistorySummary] = Call(self._region, PersistenceId.parse(stream), HANDLERS["situation"], ())
        situation = await call
        published = situation.channels.get(channel, (0, 0))[0] if channel else situation.published
        cuts = [cut for cut in situation.cuts if cut.channel == channel]
        has_ended = bool(situation.began_at) and situation.is_over
        tail = None if has_ended else self.source.tail(stream, channel)
        era = _era(self.journal, situation.removals)
        life, offset = _life(cuts, tail, era) if situation.began_at else _NO_RUN, asked.offset
        if situation.began_at and _is_of_another_era(asked.life, era):
            offset = 0
        if asked.life != life or tail is None:
            # Parts that were not stored may have been replaced by another attempt or another drive.
            offset = min(offset, published, offset if asked.confirmed < 0 else asked.confirmed)
            offset = min([offset, *(cut.offset for cut in _cuts_since(asked.life, cuts))])
        parts: list[bytes] = []
        if offset < published:
            offset, parts = await stored_page(self.journal, stream, channel, offset, situation.version, cuts)
            # Retention may have removed them all.
            offset = offset if parts else published
        # The parts from ``published`` to ``tail.first`` are on their way to the journal. Their commit wakes the reader.
        if tail is not None and offset + len(parts) >= tail.first and _life(cuts, tail, era) == life:
            parts += _page(tail.parts, offset + len(parts) - tail.first)
        ended = has_ended and offset + len(parts) >= published
        return PartsTold(asked.number, offset, tuple(parts), life, ended, channel, published)


def _life(cuts: Sequence[Cut], tail: Tail | None, era: str) -> str:
    life = f"{cuts[-1].at if cuts else 0}_{'' if tail is None else tail.life}"
    return f"{life}_{era}" if era else life


def _era(journal: Journal, removals: int) -> str:
    """Changes when the journal may have lost commits, or the id has a new run. Empty until then."""
    # The first copy of a journal raises its generation, but loses nothing.
    losses = journal.generation - 1 - bool(getattr(journal, "identity", 0))
    return f"{losses}.{removals}" if losses or removals else ""


def _is_of_another_era(life: str, era: str) -> bool:
    _, found, rest = life.partition("_")
    return bool(found) and rest.partition("_")[2] != era


def _cuts_since(life: str, cuts: Sequence[Cut]) -> list[Cut]:
    """The cuts that are newer than a life. A new reader, or one that an earlier release has served, has missed none."""
    at, found, _ = life.partition("_")
    return [cut for cut in cuts if cut.at > int(at)] if found and at.isdecimal() else []


def _part(offset: int, value: object, after: Position) -> Part:
    part = Part(offset, value)
    part.resume_token = after.token
    return part


def _page(parts: list[bytes], start: int) -> list[bytes]:
    """The parts from that index on that fit into one answer."""
    end, size = start, 0
    while end < len(parts) and size < PAGE_MAX_BYTES:
        size += len(parts[end])
        end += 1
    return parts[start:end]
