"""Origins, gaps and the removal of records in SQLite. Each function runs inside one transaction of the writer."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Final

from actorkit.journal.positions import POSITION_BITS, POSITION_MASK
from actorkit.journal.protocols import Append
from actorkit.journal.removal import Gap, Removal
from actorkit.journal.sqlite.gap_pages import overlaps_page

__all__ = [
    "FIND_ORIGIN",
    "READ_GAPS",
    "READ_ORIGINS",
    "READ_OUTCOMES",
    "add_gap",
    "remove",
    "store_origins",
]

READ_GAPS: Final = f"""
    WITH wanted(n, after, until) AS (VALUES {{wanted}})
    SELECT last >> {POSITION_BITS}, first & {POSITION_MASK}, last & {POSITION_MASK}, epoch FROM wanted CROSS JOIN gap
    ON last > after AND last <= coalesce((SELECT min(last) FROM gap WHERE last >= until), until)
    WHERE first <= until ORDER BY last"""  # noqa: S608 - our own constants

FIND_ORIGIN: Final = """SELECT sequence FROM origin WHERE stream = ? AND sequence <= ? AND time_us <= ?
    ORDER BY sequence DESC LIMIT 1"""

READ_ORIGINS: Final = """SELECT time_us, stream, sequence FROM origin
    WHERE pending_type = ? AND time_us <= ? AND (time_us, stream, sequence) > (?, ?, ?)
    ORDER BY time_us, stream, sequence LIMIT ?"""

READ_OUTCOMES: Final = f"""SELECT log >> {POSITION_BITS}, log & {POSITION_MASK}, ?1, 0, type, version, payload, time_us,
    epoch, metadata, key, outcome FROM record
    WHERE stream = (SELECT id FROM stream WHERE name = ?1) AND sequence IS NULL
        AND log & {POSITION_MASK} > ?2 AND log & {POSITION_MASK} < ?3
    ORDER BY +log LIMIT ?4"""  # noqa: S608 - our own constants

_NEXT_GAP: Final = "SELECT first, last, epoch FROM gap WHERE last >= ? ORDER BY last LIMIT 1"


def store_origins(db: sqlite3.Connection, appends: Sequence[Append]) -> None:
    """Lists the origins of stored appends. A deletion takes the stream's snapshots and its run with it."""
    for append in appends:
        assert append.origin is not None
        stream = append.stream
        row = stream, append.origin.sequence, append.time_us, stream.partition("/")[0]
        db.execute("INSERT OR REPLACE INTO origin VALUES (?, ?, ?, ?)", row)
        if append.origin.deletes:
            db.execute("DELETE FROM snapshot WHERE stream = ?", (stream,))
            db.execute("DELETE FROM run WHERE stream = ?", (stream,))


def remove(db: sqlite3.Connection, removals: Sequence[Removal]) -> list[bool]:
    """Implements ``RemovalStore.remove_records``."""
    results = [_remove(db, removal) for removal in removals]
    for shard in sorted({each.shard for each, done in zip(removals, results, strict=True) if done and each.whole}):
        db.execute("UPDATE shard SET head = head + 1 WHERE shard = ?", (shard,))
        head, epoch = db.execute("SELECT head, epoch FROM shard WHERE shard = ?", (shard,)).fetchone()
        add_gap(db, Gap(shard, head, head, epoch))
    return results


def _remove(db: sqlite3.Connection, removal: Removal) -> bool:
    stream, start = removal.stream, removal.shard << POSITION_BITS
    found = db.execute(
        "SELECT id FROM stream, shard WHERE name = ? AND shard = ? AND epoch = ?",
        (stream, removal.shard, removal.epoch),
    ).fetchone()
    ranges = [(start + gap.first, start + gap.last) for gap in removal.gaps]
    origin = start + removal.origin_position
    if found is None or any(_overlaps_gap(db, first, last) for first, last in [(origin, origin), *ranges]):
        return False
    if removal.whole:
        most = sum(last - first + 1 for first, last in ranges)
        left = db.execute("SELECT log FROM record WHERE stream = ? LIMIT ?", (*found, most + 1)).fetchall()
        if not all(any(first <= log <= last for first, last in ranges) for (log,) in left):
            return False
        db.execute("DELETE FROM stream WHERE id = ?", found)
    db.executemany("DELETE FROM record WHERE log BETWEEN ? AND ?", ranges)
    for gap in removal.gaps:
        add_gap(db, gap)
    db.execute("DELETE FROM snapshot WHERE stream = ? AND sequence <= ?", (stream, removal.until))
    db.execute("DELETE FROM origin WHERE stream = ? AND sequence <= ?", (stream, removal.until))
    if removal.completes:
        db.execute(
            "UPDATE origin SET pending_type = NULL WHERE stream = ? AND sequence = ?", (stream, removal.until + 1)
        )
    return True


def _overlaps_gap(db: sqlite3.Connection, first: int, last: int) -> bool:
    following = db.execute(_NEXT_GAP, (first,)).fetchone()
    return (following is not None and following[0] <= last) or overlaps_page(db, first, last)


def add_gap(db: sqlite3.Connection, gap: Gap) -> None:
    """Adds a gap that overlaps no other, and merges it with its neighbours of the same epoch."""
    start = gap.shard << POSITION_BITS
    first, last = start + gap.first, start + gap.last
    before = db.execute(
        "DELETE FROM gap WHERE last = ? AND epoch = ? RETURNING first", (first - 1, gap.epoch)
    ).fetchall()
    following = db.execute(_NEXT_GAP, (last,)).fetchone()
    if following is not None and (following[0], following[2]) == (last + 1, gap.epoch):
        last = following[1]
    db.execute("INSERT OR REPLACE INTO gap VALUES (?, ?, ?)", (last, before[0][0] if before else first, gap.epoch))
