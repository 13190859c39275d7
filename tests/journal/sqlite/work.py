"""Measures the work of a SQLite statement."""

import sqlite3
from typing import Any


def steps(db: sqlite3.Connection, statement: str, parameters: tuple[Any, ...]) -> int:
    """How much work SQLite has with a statement, in tens of its instructions."""
    counted = 0

    def count() -> int:
        nonlocal counted
        counted += 1
        return 0

    db.set_progress_handler(count, 10)
    assert db.execute(statement, parameters).fetchall()
    db.set_progress_handler(None, 0)
    return counted
