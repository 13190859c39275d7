"""Helpers that insert or look up many rows with few prepared statements."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import chain

__all__ = ["KEYS_AT_ONCE", "insert_many", "look_up"]

KEYS_AT_ONCE = 512
"""The most keys that are looked up in one statement."""

_ROWS_AT_ONCE = (256, 64)
"""Beyond these, a statement for each number of rows: all are kept prepared by the connection."""


def insert_many(
    db: sqlite3.Connection, into: str, columns: int, values: Sequence[object], *, or_roll_back: bool = True
) -> None:
    """Inserts rows, given one after another in a flat list, with few steps of many rows.

    ``executemany`` takes a step for each row and lets go of the interpreter's lock at each. Against a busy event loop
    each step then waits to get it back: 2,000 rows/s were measured where these statements made 80,000.

    A violated constraint ends the whole transaction, unless told otherwise. So SQLite need not keep a copy of each page
    that a statement of many rows changes, which it would need to undo that statement alone.
    """
    start = 0
    left = len(values) // columns
    while left:
        rows = next((rows for rows in _ROWS_AT_ONCE if rows <= left), left)
        end = start + rows * columns
        db.execute(_insert(into, columns, rows, or_roll_back), values[start:end])
        start = end
        left -= rows


@cache
def _insert(into: str, columns: int, rows: int, or_roll_back: bool) -> str:
    row = f"({', '.join('?' * columns)})"
    return f"{'INSERT OR ROLLBACK' if or_roll_back else 'INSERT'} INTO {into} VALUES {', '.join([row] * rows)}"  # noqa: S608 - our own constants


_KEYS_AT_ONCE = (8, 64, KEYS_AT_ONCE)


def look_up(statement: str, keys: Sequence[tuple[object, ...]]) -> Iterator[tuple[int, str, list[object]]]:
    """The statements that look up many keys at once, each with the number of its first key and its parameters.

    ``statement`` has ``{wanted}`` for the rows of the keys, whose first column is a number from 0. (In JSON, text would
    end at its first null character.)
    """
    for start in range(0, len(keys), KEYS_AT_ONCE):
        some = keys[start : start + KEYS_AT_ONCE]
        rows = next(rows for rows in _KEYS_AT_ONCE if rows >= len(some))
        columns = len(some[0])
        parameters = list(chain.from_iterable(some))
        parameters += [None] * (rows * columns - len(parameters))
        yield start, _looking_up(statement, columns, rows), parameters


@cache
def _looking_up(statement: str, columns: int, rows: int) -> str:
    return statement.replace("{wanted}", ", ".join(f"({row}{', ?' * columns})" for row in range(rows)))
