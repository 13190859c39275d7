"""The rows of a journal in SQLite as all engines have them, for copies. Text is given and taken as bytes."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Final

from actorkit.journal.positions import POSITION_BITS
from actorkit.journal.protocols import Row
from actorkit.journal.sqlite.links import index_newest

__all__ = ["READ", "add", "clear"]

_FIRST = """FROM owed AS first WHERE first.lane = 1 AND first.stream = owed.stream AND first.name = owed.name
    ORDER BY number LIMIT 1"""
READ: Final = {
    "message": f"""
        SELECT CAST(stream AS BLOB), CAST(name AS BLOB), number, shard,
            (SELECT at_us {_FIRST}), (SELECT tries {_FIRST}), call
        FROM owed WHERE lane = 1 AND (stream, name, number) > (CAST(? AS TEXT), CAST(? AS TEXT), ?)
        ORDER BY stream, name, number LIMIT ?""",  # noqa: S608 - our own constants
    "reminder": """
        SELECT CAST(stream AS BLOB), CAST(name AS BLOB), shard, number, call
        FROM owed WHERE lane = 0 AND (stream, name) > (CAST(? AS TEXT), CAST(? AS TEXT))
        ORDER BY stream, name LIMIT ?""",
    "run": """
        SELECT CAST(stream AS BLOB), CAST(type AS BLOB), CAST(phase AS BLOB), CAST(step AS BLOB), begun_us, changed_us,
            tries, CAST(why AS BLOB), shard
        FROM run WHERE stream > CAST(? AS TEXT) ORDER BY stream LIMIT ?""",
    "refused": """
        SELECT id, shard, CAST(sender AS BLOB), CAST(target AS BLOB), number, call, refusal, time_us
        FROM refused WHERE id > ? ORDER BY id LIMIT ?""",
    "form": """
        SELECT CAST(type AS BLOB), CAST(event AS BLOB), version, CAST(form AS BLOB), release
        FROM form WHERE (type, event, version, form) > (CAST(? AS TEXT), CAST(? AS TEXT), ?, CAST(? AS TEXT))
        ORDER BY type, event, version, form LIMIT ?""",
    "release": "SELECT number, CAST(digest AS BLOB) FROM release WHERE number > ? ORDER BY number LIMIT ?",
    "removed_id": "SELECT * FROM removed_id WHERE first > ? ORDER BY first LIMIT ?",
    "origin": """
        SELECT CAST(stream AS BLOB), sequence, time_us, CAST(pending_type AS BLOB)
        FROM origin WHERE (stream, sequence) > (CAST(? AS TEXT), ?) ORDER BY stream, sequence LIMIT ?""",
}

_ADD: Final = {
    "record": f"""
        INSERT INTO record(log, stream, sequence, type, version, payload, time_us, epoch, metadata, key, outcome)
        VALUES (?1 << {POSITION_BITS} | ?2, (SELECT id FROM stream WHERE name = CAST(?3 AS TEXT)), nullif(?4, 0),
            CAST(?5 AS TEXT), ?6, ?7, ?8, ?9, ?10, CAST(?11 AS TEXT), ?12)""",  # noqa: S608 - our own constant
    "message": """
        INSERT INTO owed(lane, stream, name, number, shard, at_us, tries, call)
        SELECT 1, stream, name, ?3, ?4, CASE WHEN NOT EXISTS (
            SELECT 1 FROM owed WHERE lane = 1 AND stream = given.stream AND name = given.name) THEN ?5 END, ?6, ?7
        FROM (SELECT CAST(?1 AS TEXT) AS stream, CAST(?2 AS TEXT) AS name) AS given""",
    "reminder": """
        INSERT INTO owed(lane, stream, name, shard, number, at_us, tries, call)
        VALUES (0, CAST(?1 AS TEXT), CAST(?2 AS TEXT), ?3, ?4, ?4, 0, ?5)""",
    "run": """
        INSERT INTO run VALUES (CAST(? AS TEXT), CAST(? AS TEXT), CAST(? AS TEXT), CAST(? AS TEXT), ?, ?, ?,
            CAST(? AS TEXT), ?)""",
    "refused": "INSERT INTO refused VALUES (?, ?, CAST(? AS TEXT), CAST(? AS TEXT), ?, ?, ?, ?)",
    "form": "INSERT INTO form VALUES (CAST(? AS TEXT), CAST(? AS TEXT), ?, CAST(? AS TEXT), ?)",
    "release": "INSERT INTO release VALUES (?, CAST(? AS TEXT))",
    "gap": "INSERT INTO gap VALUES (?, ?, ?)",
    "origin": "INSERT INTO origin VALUES (CAST(? AS TEXT), ?, ?, CAST(? AS TEXT))",
    "removed_id": "INSERT OR REPLACE INTO removed_id VALUES (?, ?, ?, ?)",
    "head": "UPDATE shard SET head = ?2 WHERE shard = ?1",
    "shard": "UPDATE shard SET epoch = ?2 WHERE shard = ?1",
    "meta": "INSERT OR REPLACE INTO meta VALUES (CAST(? AS TEXT), ?)",
}


def add(db: sqlite3.Connection, table: str, rows: Sequence[Row]) -> None:
    if table == "record":
        names = [(row[2],) for row in rows]
        db.executemany("INSERT OR IGNORE INTO stream(name) VALUES (CAST(? AS TEXT))", names)
        shard, head = rows[-1][:2]
        db.execute("UPDATE shard SET head = ? WHERE shard = ?", (head, shard))
    elif table == "gap":
        for last, first, _ in rows:
            db.execute("DELETE FROM gap WHERE last BETWEEN ? AND ?", (first, last))
            ids = set(db.execute("SELECT DISTINCT stream FROM record WHERE log BETWEEN ? AND ?", (first, last)))
            db.execute("DELETE FROM record WHERE log BETWEEN ? AND ?", (first, last))
            db.executemany(
                "DELETE FROM stream WHERE id = ?1 AND NOT EXISTS (SELECT 1 FROM record WHERE stream = ?1)", ids
            )
    db.executemany(_ADD[table], rows)
    if table == "record":
        index_newest(db, [row[9] for row in rows])


def clear(db: sqlite3.Connection) -> None:
    for table in ("owed", "run", "refused", "form", "release", "origin"):
        db.execute(f"DELETE FROM {table}")  # noqa: S608 - our own constants
