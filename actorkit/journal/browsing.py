"""Searches and counts for operators: what the console and the command line read beyond the ``Store`` protocol.

Some of these read a whole index, so an engine keeps them away from the connections that serve commands. A store that
has no ``browser()`` of its own gets ``PagingBrowser``, which needs only the ``Store`` protocol.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import nullcontext
from heapq import nlargest
from typing import Final, NamedTuple, Protocol

from actorkit.journal.archive.loading import recent_events_only
from actorkit.journal.checks import INT64_MAX
from actorkit.journal.protocols import Due, Recorded, RunEntry, Store

__all__ = ["Backlog", "Browser", "PagingBrowser", "PendingRow", "RunSearch", "StreamRow", "browser_of", "last_sequence"]

_PAGE: Final = 1_000
_DUE_MAX: Final = 100_000


class StreamRow(NamedTuple):
    """A stream and its newest event. A stream without events has the sequence 0."""

    stream: str
    sequence: int
    event: str
    time_us: int


class PendingRow(NamedTuple):
    """A reminder, or a message that has not been delivered."""

    is_message: bool
    stream: str
    """The stream that has set the reminder or sent the message."""
    name: str
    """The reminder's name, or the message's target."""
    due_us: int
    tries: int
    call: bytes


class Backlog(NamedTuple):
    """The size of the outbox."""

    messages: int
    overdue_reminders: int
    failing_channels: int
    """Pairs of sender and receiver whose last delivery has failed."""


class RunSearch(NamedTuple):
    """A filter on the table of runs. ``None`` and an empty tuple match everything."""

    workflow: str | None = None
    phases: tuple[str, ...] = ()
    step: str | None = None
    id_contains: str = ""
    since_us: int = 0
    before: tuple[int, str] = (INT64_MAX, "")
    """Only runs whose start time and stream sort before this pair."""

    def includes(self, workflow: str, phase: str, step: str) -> bool:
        """True if runs of this workflow, phase and step can match."""
        is_in_phase = not self.phases or phase in self.phases
        return is_in_phase and self.workflow in (None, workflow) and self.step in (None, step)


class Browser(Protocol):
    """Read-only searches in one open journal. All methods raise ``JournalError`` if it cannot be read."""

    async def count_streams(self) -> dict[str, int]:
        """Counts the streams of each type, workflows included. Deleted streams are left out."""
        ...

    async def find_streams(self, type: str, *, containing: str, after: str, limit: int) -> list[StreamRow]:
        """The live streams of one type whose id contains a text and whose name sorts after ``after``, ascending."""
        ...

    async def pending(self, stream: str, *, limit: int) -> list[PendingRow]:
        """A stream's reminders, then its outgoing messages, then the messages on their way to it."""
        ...

    async def outgoing(self, stream: str, *, limit: int) -> list[PendingRow]:
        """A stream's reminders, then its outgoing messages. Unlike ``pending`` it reads no other rows."""
        ...

    async def linked(self, link: bytes, *, since_us: int, limit: int) -> list[Recorded]:
        """The records whose metadata ends with this ``Origin.link``, by time and position. Archived ones are left out.

        Raises ``ConfigurationError`` if the journal lacks the index.
        """
        ...

    async def failing(self, *, limit: int) -> list[PendingRow]:
        """The first message of each channel whose last delivery has failed."""
        ...

    async def backlog(self, now_us: int) -> Backlog: ...

    async def count_steps(self) -> dict[tuple[str, str, str], int]:
        """Counts the runs by workflow, phase and step."""
        ...

    async def newest_runs(self, search: RunSearch, *, limit: int) -> list[RunEntry]:
        """The matching runs, descending by start time and stream."""
        ...


def browser_of(store: Store) -> Browser:
    """The store's own browser, or else one that pages through it."""
    own = getattr(store, "browser", None)
    return PagingBrowser(store) if own is None else own()


async def last_sequence(store: Store, stream: str, *, until_us: int = INT64_MAX) -> int:
    """The sequence of a stream's last event that is not later than ``until_us``, or 0. Reads O(log n) events."""

    async def reaches(sequence: int) -> int:
        # The newest event is always in the database.
        with recent_events_only() if until_us == INT64_MAX else nullcontext():
            found = await store.read_stream(stream, after=sequence - 1, limit=1)
        return found[0].sequence if found and found[0].time_us <= until_us else 0

    # Times never decrease within a stream, so a binary search applies.
    low, high = 0, 1
    while found := await reaches(high):
        low, high = found, found * 2
    while high - low > 1:
        middle = (low + high) // 2
        found = await reaches(middle)
        low, high = (found, high) if found else (low, middle)
    return low


class PagingBrowser:
    """A ``Browser`` for any store. Its cost grows with the journal, and it sees 64 messages of each channel."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def count_streams(self) -> dict[str, int]:
        types = {form.type for form in (await self._store.read_forms()).forms}
        counts = {type: sum([1 async for _ in self._streams(type, "")]) for type in sorted(types)}
        return {type: count for type, count in counts.items() if count}

    async def find_streams(self, type: str, *, containing: str, after: str, limit: int) -> list[StreamRow]:
        rows: list[StreamRow] = []
        async for stream in self._streams(type, after):
            if len(rows) >= limit:
                break
            if containing in stream.partition("/")[2]:
                last = await self._store.read_stream(
                    stream, after=await last_sequence(self._store, stream) - 1, limit=1
                )
                newest = (last[0].sequence, last[0].type, last[0].time_us) if last else (0, "", 0)
                rows.append(StreamRow(stream, *newest))
        return rows

    async def pending(self, stream: str, *, limit: int) -> list[PendingRow]:
        found = [due for due in await self._due() if due.stream == stream or (due.lane and due.name == stream)]
        found.sort(key=lambda due: (due.lane, due.stream != stream, due.stream, due.name))
        return [row for due in found for row in _rows(due)][:limit]

    async def outgoing(self, stream: str, *, limit: int) -> list[PendingRow]:
        return [row for row in await self.pending(stream, limit=limit) if row.stream == stream]

    async def linked(self, link: bytes, *, since_us: int, limit: int) -> list[Recorded]:
        found: list[Recorded] = []
        for shard in range(self._store.shards):
            after = 0
            while page := await self._store.read_log(shard, after=after, limit=_PAGE):
                found += [each for each in page if each.metadata.endswith(link) and each.time_us >= since_us]
                after = page[-1].position
        return sorted(found, key=lambda record: record.time_us)[:limit]

    async def failing(self, *, limit: int) -> list[PendingRow]:
        found = sorted((due for due in await self._due() if due.lane and due.tries), key=lambda due: due.at_us)
        return [_rows(due)[0] for due in found[:limit]]

    async def backlog(self, now_us: int) -> Backlog:
        found = await self._due()
        return Backlog(
            sum(len(due.calls) for due in found if due.lane),
            sum(not due.lane and due.at_us <= now_us for due in found),
            sum(due.lane and due.tries > 0 for due in found),
        )

    async def count_steps(self) -> dict[tuple[str, str, str], int]:
        return dict(Counter([(workflow, run.phase, run.step) async for workflow, run in self._runs()]))

    async def newest_runs(self, search: RunSearch, *, limit: int) -> list[RunEntry]:
        found = [
            run
            async for workflow, run in self._runs()
            if search.includes(workflow, run.phase, run.step)
            and search.id_contains in run.stream.partition("/")[2]
            and search.since_us <= run.begun_us
            and (run.begun_us, run.stream) < search.before
        ]
        return nlargest(limit, found, key=lambda run: (run.begun_us, run.stream))

    async def _streams(self, type: str, after: str) -> AsyncIterator[str]:
        while page := await self._store.streams(type, after=after, limit=_PAGE):
            for stream in page:
                yield stream
            after = page[-1]

    async def _runs(self) -> AsyncIterator[tuple[str, RunEntry]]:
        for workflow, phase in await self._store.count_runs():
            after = None
            while page := await self._store.read_runs(workflow, phase, after=after, limit=_PAGE):
                for run in page:
                    yield workflow, run
                after = page[-1].step, page[-1].begun_us, page[-1].stream

    async def _due(self) -> list[Due]:
        shards = range(self._store.shards)
        return (await self._store.read_due(shards, until_us=INT64_MAX, limit=_DUE_MAX, skip=())).items


def _rows(due: Due) -> list[PendingRow]:
    return [PendingRow(due.lane, due.stream, due.name, due.at_us, due.tries, call) for _, call in due.calls]
