"""The table of workflow runs in PostgreSQL. See ``log`` for how the queries are written."""

from collections.abc import Sequence
from typing import Any, Final

from actorkit.journal.engine.checks import BEFORE_ALL_RUNS, INT64_MAX
from actorkit.journal.postgres.connections import Connections
from actorkit.journal.postgres.names import stored_name
from actorkit.journal.records import RunEntry, RunPlace

_ACTIVE_RUNS: Final = """
    SELECT stream FROM unnest($1::integer[]) AS asked(shard) CROSS JOIN LATERAL (
        SELECT stream FROM run WHERE run.shard = asked.shard AND stream > $2 ORDER BY stream LIMIT $3) AS active
    ORDER BY stream LIMIT $3"""

_NEXT_RUN = """SELECT * FROM run WHERE type = $1 AND phase = $2 AND (step, begun_us, stream) > ({place})
    ORDER BY step, begun_us, stream LIMIT 1"""

_ITS_PLACE = f"found.step, CASE WHEN found.begun_us <= $3 THEN found.begun_us ELSE {INT64_MAX} END, found.stream"
"""The index key (step, start time, stream) from which ``_READ_RUNS`` continues its search.

Normally this is the key of the run that was just found. If that run began after the time $3, the key skips the
remaining runs at the same workflow step.
"""

_READ_RUNS: Final = f"""
    WITH RECURSIVE found AS (
        ({_NEXT_RUN.format(place="$4, $5, $6")})
        UNION ALL
        SELECT next.* FROM found CROSS JOIN LATERAL ({_NEXT_RUN.format(place=_ITS_PLACE)}) AS next)
    SELECT stream, phase, step, tries, why, begun_us, changed_us FROM found
    WHERE begun_us <= $3 LIMIT $7"""  # noqa: S608 - our own constants
"""Reads a page of the runs that began no later than $3. Each run takes one index seek, which lets the query skip newer
runs without scanning them.
"""

_COUNT_RUNS: Final = "SELECT type, phase, count(*) FROM run GROUP BY type, phase"


class PostgresRuns:
    """The ``Runs`` of a PostgreSQL journal."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    async def active_runs(self, shards: Sequence[int], *, after: str, limit: int) -> list[str]:
        rows = await self._connections.read(_ACTIVE_RUNS, list(shards), stored_name(after), max(limit, 0))
        return [row[0].decode() for row in rows]

    async def read_runs(
        self, type: str, phase: str, *, until_us: int | None = None, after: RunPlace | None = None, limit: int
    ) -> list[RunEntry]:
        after_step, after_us, after_stream = after or BEFORE_ALL_RUNS
        rows = await self._connections.read(
            _READ_RUNS,
            stored_name(type),
            stored_name(phase),
            INT64_MAX if until_us is None else until_us,
            stored_name(after_step),
            after_us,
            stored_name(after_stream),
            max(limit, 0),
        )
        return [run_of(row) for row in rows]

    async def count_runs(self) -> dict[tuple[str, str], int]:
        rows = await self._connections.read(_COUNT_RUNS)
        return {(type.decode(), phase.decode()): count for type, phase, count in rows}


def run_of(row: Sequence[Any]) -> RunEntry:
    """Convert a row with the columns of ``_READ_RUNS`` to an entry."""
    stream, phase, step, tries, why, begun_us, changed_us = row
    return RunEntry(stream.decode(), phase.decode(), step.decode(), tries, why.decode(), begun_us, changed_us)
