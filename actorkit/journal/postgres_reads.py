"""The statements that read a journal in PostgreSQL, and what their rows mean.

They are planned once, perhaps when the tables were empty, so they leave no choice: what stands for each row of the
arguments is a query of its own (``LATERAL`` with a limit, or one value), which finds its rows by an index. A join or
``EXISTS`` might be answered by reading a whole table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from actorkit.journal.checks import INT64_MAX, LANE_MAX_BYTES, LANE_MAX_CALLS, first_calls
from actorkit.journal.postgres_schema import POSITION_BITS, POSITION_MASK
from actorkit.journal.protocols import Due, DuePage, EventPage, Recorded, RunEntry, StoredEvent, StreamStart

__all__ = [
    "ACTIVE_RUNS",
    "COUNT_KEYS",
    "COUNT_RUNS",
    "FIND_DUE",
    "FIND_KEY",
    "READ_CALLS",
    "READ_EVENTS",
    "READ_LOG",
    "READ_LOGS",
    "READ_RUNS",
    "READ_STARTS",
    "READ_STREAM",
    "RECENT_KEYS",
    "STREAMS",
    "UNSETTLED",
    "chosen_of",
    "due_of",
    "events_of",
    "recorded",
    "run_of",
    "starts_of",
]

_RECORD = """
    SELECT log, stream.name, coalesce(sequence, 0), type, version, payload, time_us, epoch, metadata, key, outcome
    FROM record JOIN stream ON stream.id = record.stream"""
_STREAM = "record.stream = (SELECT id FROM stream WHERE name = $1)"
_KEYED = f"{_STREAM} AND key IS NOT NULL AND time_us >= $2"
READ_STREAM: Final = f"{_RECORD} WHERE {_STREAM} AND sequence > $2 ORDER BY sequence LIMIT $3"
READ_LOG: Final = f"{_RECORD} WHERE log > $1 AND log <= $2 ORDER BY log LIMIT $3"
READ_LOGS: Final = f"""
    SELECT found.* FROM unnest($1::bigint[], $2::bigint[]) AS asked(first, last) CROSS JOIN LATERAL (
        {_RECORD} WHERE log > asked.first AND log <= asked.last ORDER BY log LIMIT asked.last - asked.first) AS found
    ORDER BY found.log"""  # noqa: S608 - our own constants
"""Reads ranges of the logs. Without the ``LIMIT`` the planner would expect most of the table."""
FIND_KEY: Final = f"SELECT * FROM ({_RECORD} WHERE {_KEYED} AND key = $3 OFFSET 0) AS found ORDER BY log DESC LIMIT 1"  # noqa: S608
RECENT_KEYS: Final = f"{_RECORD} WHERE {_KEYED} ORDER BY time_us DESC, log DESC LIMIT $3"
COUNT_KEYS: Final = f"SELECT count(*) FROM record WHERE {_KEYED}"  # noqa: S608 - our own constants
STREAMS: Final = "SELECT name FROM stream WHERE name >= $1 AND name < $2 AND name > $3 ORDER BY name LIMIT $4"

READ_EVENTS: Final = f"""
    SELECT sequence, type, version, payload, time_us, (SELECT max(sequence) FROM record WHERE {_STREAM}) FROM (
        SELECT *, sum(octet_length(payload)) OVER before AS bytes, row_number() OVER before AS n
        FROM (SELECT * FROM record WHERE {_STREAM} AND sequence > $2 ORDER BY sequence LIMIT $3) AS first
        WINDOW before AS (ORDER BY sequence)) AS page
    WHERE bytes <= $4 OR n = 1 ORDER BY sequence"""  # noqa: S608 - our own constants

READ_STARTS: Final = """
    SELECT wanted.n, wanted.snapshot, (SELECT true FROM record WHERE stream = known.id AND key IS NOT NULL LIMIT 1),
        coalesce((SELECT max(sequence) FROM record WHERE stream = known.id), 0) AS head,
        event.sequence, event.type, event.version,
        CASE WHEN sum(octet_length(payload)) OVER (ORDER BY wanted.n, event.sequence) <= $3 THEN payload END,
        event.time_us
    FROM (SELECT *, (SELECT true FROM snapshot WHERE stream = name LIMIT 1) AS snapshot
        FROM unnest($1::bytea[]) WITH ORDINALITY AS each(name, n)) AS wanted
    CROSS JOIN LATERAL (SELECT id FROM stream WHERE stream.name = wanted.name LIMIT 1) AS known
    LEFT JOIN LATERAL (
        SELECT * FROM record WHERE stream = known.id AND sequence > 0 AND wanted.snapshot IS NULL
        ORDER BY sequence LIMIT $2) AS event ON true
    ORDER BY wanted.n, event.sequence"""
"""The first events of many streams; those that do not fit into $3 bytes come without their payload."""

FIND_DUE: Final = """
    WITH asked AS MATERIALIZED (
        SELECT shard, (SELECT min(at_us) FROM due WHERE due.shard = each.shard) AS first_us
        FROM unnest($1::integer[]) AS each(shard)),
    part AS MATERIALIZED (
        SELECT ($3::bigint + greatest(count(*), 1) - 1) / greatest(count(*), 1) AS rows
        FROM asked WHERE first_us <= $2),
    skipped AS MATERIALIZED (SELECT * FROM unnest($4::bytea[], $5::bytea[], $6::boolean[]) AS each(stream, name, lane))
    SELECT found.at_us, asked.shard, found.stream, found.name, found.lane, found.tries, found.full, part.rows
    FROM part CROSS JOIN asked CROSS JOIN LATERAL (
        SELECT *, NOT lane OR (SELECT true FROM message WHERE sender = stream AND target = name LIMIT 1) IS NOT NULL
            AS full
        FROM due WHERE due.shard = asked.shard AND (stream, name, lane) NOT IN (SELECT * FROM skipped)
        ORDER BY at_us LIMIT CASE WHEN first_us <= $2 THEN part.rows + 1 ELSE 1 END) AS found
    WHERE first_us IS NOT NULL"""
"""Finds for each shard in $1 its part of a page of $3 rows, and one more, which says when the next is due."""

READ_CALLS: Final = f"""
    SELECT n, number, call FROM (
        SELECT n, number, call, sum(octet_length(call)) OVER (ORDER BY n, number) AS total
        FROM (
            SELECT wanted.n, number, call,
                sum(octet_length(call)) OVER (PARTITION BY wanted.n ORDER BY number) AS bytes,
                row_number() OVER (PARTITION BY wanted.n ORDER BY number) AS place
            FROM unnest($1::bytea[], $2::bytea[], $3::boolean[]) WITH ORDINALITY AS wanted(stream, name, lane, n)
            CROSS JOIN LATERAL (
                (SELECT number, call FROM message WHERE wanted.lane AND sender = wanted.stream AND target = wanted.name
                    ORDER BY number LIMIT {LANE_MAX_CALLS})
                UNION ALL
                SELECT at_us, call FROM due
                    WHERE NOT wanted.lane AND NOT due.lane AND due.stream = wanted.stream AND due.name = wanted.name
            ) AS each) AS every
        WHERE bytes <= {LANE_MAX_BYTES} OR place = 1) AS fitting
    WHERE total <= $4 OR n = 1 ORDER BY n, number"""  # noqa: S608 - our own constants
"""The calls of lanes and reminders, as far as they fit into $4 bytes; those of the first one in any case."""

UNSETTLED: Final = """
    SELECT CASE WHEN name IS NULL
        THEN (SELECT true FROM message WHERE sender = wanted.sender AND message.number = wanted.number LIMIT 1)
        ELSE (SELECT true FROM due
            WHERE NOT lane AND due.stream = wanted.sender AND due.name = wanted.name AND at_us = wanted.number)
        END IS NOT NULL
    FROM unnest($1::bytea[], $2::bigint[], $3::bytea[]) WITH ORDINALITY AS wanted(sender, number, name, n) ORDER BY n"""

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


def recorded(row: Sequence[Any]) -> Recorded:
    """The record that a row is."""
    log, stream, sequence, type, version, payload, time_us, epoch, metadata, key, outcome = row
    return Recorded(
        shard=log >> POSITION_BITS,
        position=log & POSITION_MASK,
        stream=stream.decode(),
        sequence=sequence,
        type=type.decode(),
        version=version,
        payload=payload,
        time_us=time_us,
        epoch=epoch,
        metadata=metadata,
        key=None if key is None else key.decode(),
        outcome=outcome,
    )


def events_of(rows: Sequence[Sequence[Any]]) -> EventPage:
    """The page that ``READ_EVENTS`` gives."""
    if not rows:
        return EventPage.of(())
    sequences, types, versions, payloads, times, heads = zip(*rows, strict=True)
    names = {type: type.decode() for type in set(types)}
    kinds = [(names[type], version) for type, version in zip(types, versions, strict=True)]
    return EventPage(list(sequences), kinds, list(payloads), times[-1], more=sequences[-1] < heads[-1])


def starts_of(count: int, rows: Sequence[Sequence[Any]]) -> list[StreamStart]:
    """The answers of ``READ_STARTS`` for so many streams."""
    starts = [StreamStart(EventPage.of(()), keyed=False)] * count
    for n, group in groupby(rows, key=itemgetter(0)):
        events: list[StoredEvent] = []
        snapshot, keyed, head = False, False, 0
        for _, snapshot, keyed, head, sequence, type, version, payload, time_us in group:  # noqa: B007 - of the last row
            if payload is not None:
                events.append((sequence, type.decode(), version, payload, time_us))
        alone = snapshot or (head and not events)
        page = None if alone else EventPage.of(events, more=bool(events) and events[-1][0] < head)
        starts[n - 1] = StreamStart(page, bool(keyed))
    return starts


def chosen_of(
    rows: Sequence[Sequence[Any]], until_us: int, limit: int
) -> tuple[list[Sequence[Any]], dict[int, int], list[Sequence[Any]]]:
    """Chooses among what ``FIND_DUE`` has found: the oldest, each shard's part at most.

    Returns those, when more is due in each shard, and the lanes that are empty.
    """
    chosen: list[Sequence[Any]] = []
    next_us: dict[int, int] = {}
    empty: list[Sequence[Any]] = []
    taken = Counter[int]()
    for row in sorted(map(tuple, rows)):
        at_us, shard, _, _, _, _, full, part = row
        if not full:
            empty.append(row)
        if full and at_us <= until_us and len(chosen) < limit and taken[shard] < part:
            taken[shard] += 1
            chosen.append(row)
        else:
            next_us.setdefault(shard, at_us)
    return chosen, next_us, empty


def due_of(chosen: Sequence[Sequence[Any]], next_us: dict[int, int], calls: Sequence[Sequence[Any]]) -> DuePage:
    """The page of what was chosen. What has no calls did not fit, or was handled meanwhile: there is more to read."""
    found = {n: first_calls((number, call) for _, number, call in group) for n, group in groupby(calls, itemgetter(0))}
    page = DuePage([], next_us)
    for n, (at_us, shard, stream, name, lane, tries, _, _) in enumerate(chosen, 1):
        if n in found and (lane or found[n][0][0] == at_us):
            page.items.append(Due(shard, stream.decode(), name.decode(), lane, at_us, tries, found[n]))
        else:
            next_us[shard] = min(at_us, next_us.get(shard, at_us))
    return page
