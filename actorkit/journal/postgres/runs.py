"""The table of workflow runs in PostgreSQL. See ``events`` for how the queries are written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from actorkit.journal.checks import INT64_MAX
from actorkit.journal.protocols import RunEntry

__all__ = ["ACTIVE_RUNS", "COUNT_RUNS", "READ_RUNS", "run_of"]

ACTIVE_RUNS: Final = """
    SELECT stream FROM unnest($1::integer[]) AS asked(shard) CROSS JOIN LATERAL (
        SELECT stream FROM run WHERE run.shard = asked.shard AND stream > $2 ORDER BY stream LIMIT $3) AS active
    ORDER BY stream LIMIT $3"""

_NEXT_RUN = """SELECT * FROM run WHERE type = $1 AND phase = $2 AND (step, begun_us, stream) > ({place})
    ORDER BY step, begun_us, stream LIMIT 1"""

_ITS_PLACE = f"found.step, CASE WHEN found.begun_us <= $4 THEN found.begun_us ELSE {INT64_MAX} END, found.stream"
"""The position from which the next run is looked for: behind its whole step where a run has begun too late."""

READ_RUNS: Final = f"""
    WITH RECURSIVE found AS (
        ({_NEXT_RUN.format(place="$5, $6, $7")})
        UNION ALL
        SELECT next.* FROM found CROSS JOIN LATERAL ({_NEXT_RUN.format(place=_ITS_PLACE)}) AS next
        WHERE $3::bytea IS NULL OR found.step = $3)
    SELECT stream, phase, step, tries, why, begun_us, changed_us FROM found
    WHERE begun_us <= $4 AND ($3 IS NULL OR step = $3) LIMIT $8"""  # noqa: S608 - our own constants
"""Goes from one run to the next, so that what has begun too late is not read to find what has not."""

COUNT_RUNS: Final = "SELECT type, phase, count(*) FROM run GROUP BY type, phase"


def run_of(row: Sequence[Any]) -> RunEntry:
    """The run that a row of ``READ_RUNS`` is."""
    stream, phase, step, tries, why, begun_us, changed_us = row
    return RunEntry(stream.decode(), phase.decode(), step.decode(), tries, why.decode(), begun_us, changed_us)
