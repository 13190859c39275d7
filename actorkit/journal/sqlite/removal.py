"""Stream starts (table ``origin``), gaps, and the removal of records in SQLite. See ``actorkit.journal.removal``."""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping, Sequence
from itertools import starmap
from typing import TYPE_CHECKING, Final

from actorkit.journal.engine.packed_gaps import with_packed
from actorkit.journal.engine.positions import POSITION_BITS, POSITION_MASK, log_ranges
from actorkit.journal.records import Append, Gap, PendingOrigin, Recorded, Removal
from actorkit.journal.sqlite.gap_pages import SqliteGapTables, overlaps_page
from actorkit.journal.sqlite.record_rows import CONTENT, recorded
from actorkit.journal.sqlite.statements import look_up

if TYPE_CHECKING:
    # The append process imports this module, and needs none of the following.
    from actorkit.journal.archive.reader import ArchiveReader
    from actorkit.journal.sqlite.database import SqliteDatabase


_READ_GAPS: Final = f"""
    WITH wanted(n, after, until) AS (VALUES {{wanted}})
    SELECT last >> {POSITION_BITS}, first & {POSITION_MASK}, last & {POSITION_MASK}, epoch FROM wanted CROSS JOIN gap
    ON last > after AND last <= coalesce((SELECT min(last) FROM gap WHERE last >= until), until)
    WHERE first <= until ORDER BY last"""  # noqa: S608 - our own constants

_FIND_ORIGIN: Final = """SELECT sequence FROM origin WHERE stream = ? AND sequence <= ? AND time_us <= ?
    ORDER BY sequence DESC LIMIT 1"""

_READ_ORIGINS: Final = """SELECT time_us, stream, sequence FROM origin
    WHERE pending_type = ? AND time_us <= ? AND (time_us, stream, sequence) > (?, ?, ?)
    ORDER BY time_us, stream, sequence LIMIT ?"""

_READ_OUTCOMES: Final = f"""
    SELECT log >> {POSITION_BITS}, log & {POSITION_MASK}, ?1, 0, {CONTENT} FROM record
    WHERE stream = (SELECT id FROM stream WHERE name = ?1) AND sequence IS NULL
        AND log & {POSITION_MASK} > ?2 AND log & {POSITION_MASK} < ?3
    ORDER BY row LIMIT ?4"""  # noqa: S608 - our own constants
"""A stream's rows are inserted in the order of their positions. The index has them by ``row``, so nothing is sorted."""

_NEAR_POSITIONS: Final = 10_000
_NEXT_GAP: Final = "SELECT first, last, epoch FROM gap WHERE last >= ? ORDER BY last LIMIT 1"


class SqliteRemovals:
    """The ``Removals`` of a SQLite store."""

    def __init__(self, database: SqliteDatabase, gap_tables: SqliteGapTables, archive: ArchiveReader) -> None:
        self._database = database
        self._gap_tables = gap_tables
        self._archive = archive

    async def read_gaps(self, ranges: Mapping[int, tuple[int, int]]) -> list[Gap]:
        gaps: list[Gap] = []
        for _, statement, parameters in look_up(_READ_GAPS, log_ranges(ranges)):
            gaps += starmap(Gap, await self._database.read(statement, tuple(parameters)))
        return await with_packed(self._gap_tables, gaps, ranges)

    async def find_origin(self, stream: str, *, max_sequence: int, max_time_us: int) -> int:
        rows = await self._database.read(_FIND_ORIGIN, (stream, max_sequence, max_time_us))
        return rows[0][0] if rows else 0

    async def read_origins(self, type: str, *, until_us: int, after: PendingOrigin, limit: int) -> list[PendingOrigin]:
        return list(starmap(PendingOrigin, await self._database.read(_READ_ORIGINS, (type, until_us, *after, limit))))

    async def read_outcomes(self, stream: str, *, after: int, before: int, limit: int) -> list[Recorded]:
        rows = await self._database.read(_READ_OUTCOMES, (stream, after, before, limit), has_crc=True)
        return await self._archive.outcomes(list(map(recorded, rows)), stream, after, before, limit)

    async def remove_records(self, removals: Sequence[Removal]) -> list[bool]:
        pages = sum(8 + 4 * (gap.last - gap.first + 1) for each in removals for gap in each.gaps)
        return await self._database.write(lambda db: _remove_all(db, removals), pages=lambda: pages)


def store_stream_starts(db: sqlite3.Connection, appends: Sequence[Append]) -> None:
    """Record the stream start of each append. A deletion also deletes the stream's snapshots and its run."""
    for append in appends:
        assert append.origin is not None
        stream = append.stream
        row = stream, append.origin.sequence, append.time_us, stream.partition("/")[0]
        db.execute("INSERT OR REPLACE INTO origin VALUES (?, ?, ?, ?)", row)
        if append.origin.deletes:
            db.execute("DELETE FROM snapshot WHERE stream = ?", (stream,))
            db.execute("DELETE FROM run WHERE stream = ?", (stream,))


def _remove_all(db: sqlite3.Connection, removals: Sequence[Removal]) -> list[bool]:
    """Carry out ``Removals.remove_records`` inside the writer's transaction."""
    results: list[bool] = []
    gaps: list[Gap] = []
    streams: set[str] = set()
    for removal in removals:
        if removal.stream in streams:
            # This removal is checked against the gaps of the stream's earlier one.
            _remove_positions(db, gaps)
            gaps = []
        streams.add(removal.stream)
        is_valid = _remove(db, removal)
        results.append(is_valid)
        if is_valid:
            gaps += removal.gaps
    _remove_positions(db, gaps)
    for shard in sorted({each.shard for each, done in zip(removals, results, strict=True) if done and each.whole}):
        db.execute("UPDATE shard SET head = head + 1 WHERE shard = ?", (shard,))
        head, epoch = db.execute("SELECT head, epoch FROM shard WHERE shard = ?", (shard,)).fetchone()
        _add_gap(db, Gap(shard, head, head, epoch))
    return results


def _remove_positions(db: sqlite3.Connection, gaps: Sequence[Gap]) -> None:
    """Replace records by gaps. The records of busy streams alternate, so many small gaps join to a few long ones."""
    joined: list[list[int]] = []
    for shard, first, last, epoch in sorted(gaps):
        if joined and joined[-1][2] == first - 1 and (joined[-1][0], joined[-1][3]) == (shard, epoch):
            joined[-1][2] = last
        else:
            joined.append([shard, first, last, epoch])
    for gap in starmap(Gap, joined):
        start = gap.shard << POSITION_BITS
        db.execute("DELETE FROM record WHERE log BETWEEN ? AND ?", (start + gap.first, start + gap.last))
        _add_gap(db, gap)


def _remove(db: sqlite3.Connection, removal: Removal) -> bool:
    """Check a removal, and carry it out apart from its gaps. Return False if it is outdated."""
    stream, start = removal.stream, removal.shard << POSITION_BITS
    found = db.execute(
        "SELECT id FROM stream, shard WHERE name = ? AND shard = ? AND epoch = ?",
        (stream, removal.shard, removal.epoch),
    ).fetchone()
    ranges = [(start + gap.first, start + gap.last) for gap in removal.gaps]
    origin = start + removal.origin_position
    if found is None or _any_overlaps_gap(db, [(origin, origin), *ranges]):
        return False
    if removal.whole:
        most = sum(last - first + 1 for first, last in ranges)
        left = db.execute("SELECT log FROM record WHERE stream = ? LIMIT ?", (*found, most + 1)).fetchall()
        if not all(any(first <= log <= last for first, last in ranges) for (log,) in left):
            return False
        db.execute("DELETE FROM stream WHERE id = ?", found)
    db.execute("DELETE FROM snapshot WHERE stream = ? AND sequence <= ?", (stream, removal.until))
    db.execute("DELETE FROM origin WHERE stream = ? AND sequence <= ?", (stream, removal.until))
    if removal.completes:
        db.execute(
            "UPDATE origin SET pending_type = NULL WHERE stream = ? AND sequence = ?", (stream, removal.until + 1)
        )
    return True


def _any_overlaps_gap(db: sqlite3.Connection, ranges: list[tuple[int, int]]) -> bool:
    """Return whether one of these ranges overlaps a gap. One look clears many neighbouring ranges."""
    ranges = sorted(ranges)
    index = 0
    while index < len(ranges):
        first, last = ranges[index]
        following = db.execute(_NEXT_GAP, (first,)).fetchone()
        if following is not None and following[0] <= last:
            return True
        end = index + 1
        while end < len(ranges) and (following is None or ranges[end][1] < following[0]):
            end += 1
        clear = ranges[index:end]
        # A look at the pages between distant ranges could read many of them.
        is_near = len(clear) > 1 and clear[-1][1] - first < _NEAR_POSITIONS
        may_be_packed = not is_near or overlaps_page(db, first, max(last for _, last in clear))
        if may_be_packed and any(overlaps_page(db, *each) for each in clear):
            return True
        index = end
    return False


def _add_gap(db: sqlite3.Connection, gap: Gap) -> None:
    """Add a gap that overlaps no other, and merge it with its neighbours of the same epoch."""
    start = gap.shard << POSITION_BITS
    first, last = start + gap.first, start + gap.last
    before = db.execute(
        "DELETE FROM gap WHERE last = ? AND epoch = ? RETURNING first", (first - 1, gap.epoch)
    ).fetchall()
    following = db.execute(_NEXT_GAP, (last,)).fetchone()
    if following is not None and (following[0], following[2]) == (last + 1, gap.epoch):
        last = following[1]
    db.execute("INSERT OR REPLACE INTO gap VALUES (?, ?, ?)", (last, before[0][0] if before else first, gap.epoch))
