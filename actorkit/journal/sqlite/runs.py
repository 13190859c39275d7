"""The table of runs in SQLite.

A row costs its place by name, one in the index by phase, step and age, and one in that of the active runs of a shard:
``shard`` is null where nobody has to go on with the run, so that those that sleep or have ended are not in there.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Collection
from typing import Final

from actorkit.journal.checks import INT64_MAX
from actorkit.journal.protocols import Row
from actorkit.journal.sqlite.statements import look_up

__all__ = ["ACTIVE_RUNS", "COUNT_RUNS", "READ_RUNS", "store_runs"]

_STORE = """
    WITH wanted(n, stream, type, phase, step, begun_us, changed_us, tries, why, shard) AS (VALUES {wanted})
    INSERT INTO run SELECT stream, type, phase, step, begun_us, changed_us, tries, why, shard FROM wanted
        WHERE stream IS NOT NULL
    ON CONFLICT(stream) DO UPDATE SET phase = excluded.phase, step = excluded.step, changed_us = excluded.changed_us,
        tries = excluded.tries, why = excluded.why, shard = excluded.shard"""

ACTIVE_RUNS: Final = """
    WITH RECURSIVE next(stream, shard) AS (
        SELECT (SELECT min(stream) FROM run WHERE run.shard = value AND stream > ?2), value FROM json_each(?1)
        UNION ALL
        SELECT (SELECT min(stream) FROM run WHERE run.shard = next.shard AND stream > next.stream), shard FROM next
            WHERE stream IS NOT NULL
        ORDER BY 1 NULLS LAST LIMIT ?3)
    SELECT stream FROM next WHERE stream IS NOT NULL ORDER BY stream"""
"""Merges the shards ?1: whichever has the least stream gives it, and then shows its next one."""

_AFTER = """SELECT stream FROM run WHERE type = ?1 AND phase = ?2 AND (step, begun_us, stream) > ({place})
    ORDER BY step, begun_us, stream LIMIT 1"""
_ITS_PLACE = f"+found.step, CASE WHEN found.begun_us <= ?4 THEN found.begun_us ELSE {INT64_MAX} END, +found.stream"
"""The position from which the next run is looked for: behind its whole step where a run has begun too late. With a
plus, since SQLite uses an index for values only."""
READ_RUNS: Final = f"""
    WITH RECURSIVE found AS (
        SELECT * FROM run WHERE stream = ({_AFTER.format(place="?5, ?6, ?7")})
        UNION ALL
        SELECT run.* FROM found CROSS JOIN run ON run.stream = ({_AFTER.format(place=_ITS_PLACE)})
        WHERE ?3 IS NULL OR found.step = ?3)
    SELECT stream, phase, step, tries, why, begun_us, changed_us FROM found
    WHERE begun_us <= ?4 AND (?3 IS NULL OR step = ?3) LIMIT ?8"""  # noqa: S608 - our own constants
"""Goes from one run to the next, so that what has begun too late is not read to find what has not."""

COUNT_RUNS: Final = "SELECT type, phase, count(*) FROM run GROUP BY type, phase"


def store_runs(db: sqlite3.Connection, rows: Collection[Row]) -> None:
    """Stores the rows of runs, each in place of the one that is there, whose ``begun_us`` stays."""
    # In the order of the table, which costs a fifth less.
    for _, statement, parameters in look_up(_STORE, sorted(rows)):
        db.execute(statement, parameters)
