"""Snapshots, refused calls and forms in SQLite: each set of statements is a transaction."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence

from actorkit.journal.protocols import StoredSnapshot
from actorkit.journal.sqlite_owed import place

__all__ = [
    "delete_snapshots",
    "drop_refused",
    "enter_release",
    "forget_forms",
    "retry_refused",
    "save_snapshots",
]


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


def retry_refused(db: sqlite3.Connection, id: int) -> bool:
    """Puts a refused call back into its lane. A reminder has no number there: it gets one that no message has."""
    refused = db.execute("SELECT sender, target, time_us FROM refused WHERE id = ?", (id,)).fetchone()
    if refused is None:
        return False
    sender, target, time_us = refused
    first = db.execute(
        """SELECT row, at_us FROM owed WHERE lane = 1 AND stream = ? AND name = ? ORDER BY number LIMIT 1""",
        (sender, target),
    ).fetchone()
    if first is not None:
        db.execute("UPDATE owed SET at_us = NULL WHERE row = ?", first[:1])
        time_us = min(time_us, first[1])
    db.execute(
        """INSERT INTO owed(shard, lane, stream, name, number, tries, call)
            SELECT shard, 1, sender, target, coalesce(number, -id), 0, call FROM refused WHERE id = ?""",
        (id,),
    )
    place(db, [(1, sender, target, time_us, 0)])
    return drop_refused(db, id)


def drop_refused(db: sqlite3.Connection, id: int) -> bool:
    return db.execute("DELETE FROM refused WHERE id = ?", (id,)).rowcount > 0


def enter_release(db: sqlite3.Connection, digest: str) -> int:
    db.execute("INSERT OR IGNORE INTO release(digest) VALUES (?)", (digest,))
    number: int = db.execute("SELECT number FROM release WHERE digest = ?", (digest,)).fetchone()[0]
    return number


def forget_forms(db: sqlite3.Connection, type: str, event: str | None) -> int:
    return db.execute("DELETE FROM form WHERE type = ?1 AND (?2 IS NULL OR event = ?2)", (type, event)).rowcount
