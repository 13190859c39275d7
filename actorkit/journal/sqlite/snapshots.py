"""Snapshots in SQLite. Each function runs inside one transaction of the writer."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from actorkit.journal.protocols import StoredSnapshot

__all__ = ["READ_SNAPSHOTS", "delete_snapshots", "save_snapshots"]


READ_SNAPSHOTS = """SELECT stream, sequence, time_us, payload FROM snapshot
    WHERE stream = ?1 AND (?2 IS NULL OR sequence <= ?2) AND (?3 IS NULL OR time_us <= ?3)
    ORDER BY sequence DESC LIMIT ?4"""


def save_snapshots(db: sqlite3.Connection, snapshots: Sequence[tuple[StoredSnapshot, int]]) -> None:
    """Stores each snapshot and deletes all but the given number of its stream's newest."""
    for snapshot, keep in snapshots:
        stream = snapshot.stream
        db.execute(
            "INSERT OR REPLACE INTO snapshot VALUES (?, ?, ?, ?)",
            (stream, snapshot.sequence, snapshot.time_us, snapshot.payload),
        )
        db.execute(
            """DELETE FROM snapshot WHERE stream = ?1 AND sequence NOT IN
                (SELECT sequence FROM snapshot WHERE stream = ?1 ORDER BY sequence DESC LIMIT ?2)""",
            (stream, max(keep, 0)),
        )


def delete_snapshots(db: sqlite3.Connection, name: str, limit: int) -> int:
    """Deletes snapshots. The streams of a type sort from ``type/`` to before ``type0``: "0" follows "/"."""
    first, end = (name, f"{name}\0") if "/" in name else (f"{name}/", f"{name}0") if name else ("", "\U0010ffff")
    return db.execute(
        """DELETE FROM snapshot WHERE rowid IN
            (SELECT rowid FROM snapshot WHERE stream >= ? AND stream < ? LIMIT ?)""",
        (first, end, max(limit, 0)),
    ).rowcount
