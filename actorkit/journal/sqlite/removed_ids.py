"""The counts of removed run ids in SQLite. See ``actorkit.journal.removed_ids``."""

from __future__ import annotations

import sqlite3
from collections.abc import Sequence
from typing import Final

from actorkit.journal.removed_ids import IdPage

__all__ = ["READ", "REMOVED_IDS", "write"]

REMOVED_IDS: Final = (
    """CREATE TABLE removed_id(
        first INTEGER PRIMARY KEY, version INTEGER NOT NULL, base INTEGER NOT NULL, entries BLOB NOT NULL)""",
    "INSERT INTO removed_id SELECT 0, 0, count(*), x'' FROM meta WHERE name = 'feature:retention'",
)
"""The revision that creates the table."""

READ: Final = """SELECT * FROM removed_id
    WHERE first IN (SELECT (SELECT max(first) FROM removed_id WHERE first <= value) FROM json_each(?)) ORDER BY first"""


def write(db: sqlite3.Connection, groups: Sequence[Sequence[IdPage]]) -> None:
    """Implements ``IdPageStore.write_id_pages`` inside one transaction of the writer."""
    for pages in groups:
        first, version, _, _ = pages[0]
        if db.execute("SELECT 1 FROM removed_id WHERE first = ? AND version = ?", (first, version - 1)).fetchall():
            db.executemany("INSERT OR REPLACE INTO removed_id VALUES (?, ?, ?, ?)", pages)
