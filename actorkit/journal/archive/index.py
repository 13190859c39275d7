"""The part of the archive that stays in the database: its location, its segments, and where each stream is in them.

The segments of a shard cover its log up to its **boundary**. Every position up to the boundary is in a segment or in
a gap. Four kinds of archived records also stay in the database:

- each stream's newest event, by which appends know the stream's sequence, and readers notice that events are missing;
- each stream's newest record with an idempotency key, by which an activation knows that the stream has keys;
- each stream's newest deletion, at which recovery starts;
- the shard's last record, which a new owner reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from actorkit.journal.protocols import Recorded

__all__ = ["ArchiveIndex", "Block", "Segment", "StreamEntry", "TableSize", "without_mark"]


class Segment(NamedTuple):
    """One file of the archive, with the records of a shard from position ``first`` to ``last``."""

    shard: int
    first: int
    last: int
    name: str
    size_bytes: int
    summary: bytes
    """The encoded ``TypeTotals`` of its records, by entity type."""


class StreamEntry(NamedTuple):
    """The place of one stream's records in a segment."""

    stream: str
    last_sequence: int
    """0 if none of the records is an event."""
    keyed_us: int | None
    """The time of the newest record with an idempotency key."""
    keys: bytes
    """The fingerprints of those keys, concatenated. They spare the look-up of a new key from reading the archive."""
    start: int
    size_bytes: int
    checksum: int


class Block(NamedTuple):
    """A byte range of a segment that holds all of the segment's records of some streams."""

    location: str
    name: str
    segment: int
    """The last position of the segment."""
    start: int
    size_bytes: int
    checksum: int


class TableSize(NamedTuple):
    """The disk space of a table and its indexes."""

    name: str
    size_bytes: int


class ArchiveIndex(Protocol):
    """The archive's tables in one database engine. Only ``is_used`` and ``table_sizes`` work before ``use_feature``."""

    async def is_used(self) -> bool:
        """True if the journal is marked as using the archive."""
        ...

    async def location(self) -> str | None: ...

    async def set_location(self, location: str, *, replace: bool) -> None:
        """Stores the location. Without ``replace``, a location that has segments stays."""
        ...

    async def boundaries(self) -> dict[int, int]:
        """The last archived position of each shard that has segments."""
        ...

    async def segments(self, shard: int, *, after: int, limit: int) -> list[Segment]:
        """The shard's segments that end after a position, ascending."""
        ...

    async def blocks(self, stream: str, *, after_sequence: int, after_segment: int, limit: int) -> list[Block]:
        """The stream's blocks whose ``last_sequence`` and ``segment`` are greater than these, ascending."""
        ...

    async def keyed_blocks(self, stream: str, *, since_us: int, after: int, fingerprint: bytes) -> list[Block]:
        """The stream's blocks with keys from ``since_us`` on, in segments that end after a position, newest first.

        A fingerprint that is not empty must occur among the block's.
        """
        ...

    async def fingerprints(self, asked: Sequence[tuple[str, int]]) -> list[tuple[int, bytes]]:
        """The ``keys`` of the blocks with a keyed record, for pairs of stream and ``since_us``, each with its index."""
        ...

    async def keyed_positions(self, stream: str, *, since_us: int) -> list[int]:
        """The positions of the stream's keyed records in the database, from ``since_us`` on."""
        ...

    async def read_log(self, shard: int, *, after: int, limit: int) -> list[Recorded]:
        """Like ``Journal.read_log``, but only the records in the database."""
        ...

    async def add(self, location: str, segment: Segment, entries: Sequence[StreamEntry], last_time_us: int) -> None:
        """Lists a segment, in one transaction.

        Does nothing unless the archive is at ``location``, the segment follows the shard's boundary, and the record
        at its last position has this time. Another archiver or a restore may have come in between.
        """
        ...

    async def replace(
        self,
        location: str,
        old: Segment,
        new: Segment | None,
        entries: Sequence[StreamEntry],
        streams: Sequence[str] | None,
    ) -> None:
        """Lists a new version of a segment in its place, or none, in one transaction.

        ``entries`` are those of the new version. ``streams`` are those of the old one; if they are not known, the whole
        index is searched. Does nothing unless the archive is at ``location`` and ``old`` is listed.
        """
        ...

    async def identity(self) -> tuple[str, str]:
        """The journal's place, which a restore keeps, and what tells it from a clone in such a place elsewhere."""
        ...

    async def purge(self, *, after: int, limit: int) -> tuple[int, int] | None:
        """Examines the next ``limit`` rows, and deletes those that are archived and need not stay.

        ``after`` is 0 at first. Returns its next value and the number of deleted rows, or ``None`` at the end. Each
        engine takes the rows in the order that is cheapest for it.
        """
        ...

    async def compact(self) -> None:
        """Returns the space of deleted records to the file system. Appends wait meanwhile."""
        ...

    async def table_sizes(self) -> list[TableSize]: ...


def without_mark(rows: list[Any]) -> tuple[list[Any], bool]:
    """Splits off the row of nulls by which a look-up of keys reports that the journal has an archive.

    A missing key leaves no gap to notice. The mark comes with the same statement, so that a journal without an archive
    needs no second read, and a running node cannot miss the moment at which archiving begins.
    """
    records = [row for row in rows if row[0] is not None]
    return records, len(records) < len(rows)
