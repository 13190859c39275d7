"""Events in PostgreSQL: the queries that read them, and the server function that stores a batch.

Queries are planned once, perhaps when the tables were empty, so they leave no choice: what stands for each row of the
arguments is a query of its own (``LATERAL`` with a limit, or one value), which finds its rows by an index. A join or
``EXISTS`` might be answered by reading a whole table.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from actorkit.journal.bulk import OUTCOME_MAX_BYTES
from actorkit.journal.listing import DELETED_TYPE
from actorkit.journal.positions import POSITION_BITS, POSITION_MASK
from actorkit.journal.protocols import EventPage, Recorded, StoredEvent, StreamStart

__all__ = [
    "COUNT_KEYS",
    "FIND_KEY",
    "FIND_KEYS",
    "FUNCTIONS",
    "IS_DELETED",
    "READ_EVENTS",
    "READ_LOG",
    "READ_LOGS",
    "READ_STARTS",
    "READ_STREAM",
    "RECENT_KEYS",
    "SCAN_STREAMS",
    "SKIM_EVENTS",
    "events_of",
    "recorded",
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
_NEWEST_OF_KEY = """
    SELECT * FROM (
        SELECT record.* FROM record CROSS JOIN LATERAL generate_series(log, log)
        WHERE stream = (SELECT id FROM stream WHERE name = {name}) AND key BETWEEN {key} AND {key}
        ORDER BY key OFFSET 0) AS keyed
    WHERE time_us >= {since_us} ORDER BY log DESC LIMIT 1"""
"""Finds a key through the index ``record_key``, whatever the statistics say.

While they show few keys, the index by time looks just as cheap, but it reads all keys of the stream. So the query asks
for the order that only ``record_key`` has. The series of one row counts as a thousand, which makes sorting look costly.
"""
FIND_KEY: Final = f"""
    SELECT log, $1::bytea, coalesce(sequence, 0), type, version, payload, time_us, epoch, metadata, key, outcome
    FROM ({_NEWEST_OF_KEY.format(name="$1::bytea", since_us="$2", key="$3")}) AS found"""  # noqa: S608
FIND_KEYS: Final = f"""
    SELECT n, CASE WHEN octet_length(outcome) > {OUTCOME_MAX_BYTES} THEN '' ELSE outcome END
    FROM unnest($1::bytea[], $2::bytea[], $3::bigint[]) WITH ORDINALITY AS asked(name, key, since_us, n)
    CROSS JOIN LATERAL ({_NEWEST_OF_KEY.format(name="asked.name", since_us="since_us", key="asked.key")}) AS found
    """  # noqa: S608 - our own constants
"""The outcomes of the keys that are stored. A large one is empty."""
SKIM_EVENTS: Final = f"""
    SELECT array_agg(time_us), string_agg(metadata, '') FROM record WHERE {_STREAM} AND sequence BETWEEN $2 AND $3"""  # noqa: S608
RECENT_KEYS: Final = f"{_RECORD} WHERE {_KEYED} ORDER BY time_us DESC, log DESC LIMIT $3"
COUNT_KEYS: Final = f"SELECT count(*) FROM record WHERE {_KEYED}"  # noqa: S608 - our own constants
_ENDS_DELETED: Final = f"""(SELECT type = '{DELETED_TYPE}' FROM record
    WHERE record.stream = stream.id AND sequence > 0 ORDER BY sequence DESC LIMIT 1)"""  # noqa: S608
IS_DELETED: Final = f"{_ENDS_DELETED} IS TRUE"
SCAN_STREAMS: Final = f"""
    SELECT name, {IS_DELETED}, (
        SELECT sequence IS NULL FROM record WHERE record.stream = stream.id ORDER BY sequence DESC LIMIT 1) IS TRUE
        AND {_ENDS_DELETED} IS NOT FALSE
    FROM stream WHERE name >= $1 AND name < $2 AND name > $3 ORDER BY name LIMIT $4"""  # noqa: S608
"""Nulls come first in a descending order, so one step in the index by stream and sequence finds an outcome."""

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


FUNCTIONS: Final = """
-- Stores a batch as its client has worked it out, if the shards are as it has remembered them and all that it settles
-- is there. Otherwise nothing is stored, and the rows say which 'shard' is otherwise, or of which append something is
-- 'gone'. If it is stored, they say which appends have sent a message that waits 'behind' others.
CREATE OR REPLACE FUNCTION append(
    heads batch_head[], settled batch_settled[], streams batch_stream[], records batch_record[], changes batch_owed[],
    forms batch_form[], runs batch_note[]
) RETURNS TABLE(what text, which integer) LANGUAGE plpgsql AS $$
BEGIN
    RETURN QUERY WITH locked AS MATERIALIZED (
            SELECT shard.*, was_epoch, was_head FROM unnest(heads) AS was JOIN shard USING (shard)
            ORDER BY shard.shard FOR NO KEY UPDATE OF shard)
        SELECT 'shard', shard FROM locked WHERE epoch <> was_epoch OR head <> was_head;
    IF FOUND THEN RETURN; END IF;
    IF cardinality(settled) > 0 THEN
        RETURN QUERY SELECT 'gone', wanted.n FROM unnest(settled) AS wanted
            WHERE CASE WHEN lane
                THEN (SELECT true FROM message
                    WHERE sender = wanted.stream AND target = wanted.name AND message.number = wanted.number)
                ELSE (SELECT true FROM due
                    WHERE NOT due.lane AND due.stream = wanted.stream AND due.name = wanted.name
                        AND due.at_us = wanted.number)
                END IS NULL;
        IF FOUND THEN RETURN; END IF;
    END IF;
    IF cardinality(records) > 0 THEN
        UPDATE shard SET head = now.head FROM unnest(heads) AS now
            WHERE shard.shard = now.shard AND now.head <> now.was_head;
        IF cardinality(streams) > 0 THEN
            INSERT INTO stream SELECT * FROM unnest(streams);
        END IF;
        INSERT INTO record SELECT * FROM unnest(records);
    END IF;
    IF cardinality(changes) > 0 THEN
        RETURN QUERY SELECT 'behind', n FROM owe(changes) AS n;
    END IF;
    IF cardinality(forms) > 0 THEN
        INSERT INTO form SELECT * FROM unnest(forms) ON CONFLICT DO NOTHING;
    END IF;
    IF cardinality(runs) > 0 THEN
        INSERT INTO run SELECT * FROM unnest(runs)
            ON CONFLICT (stream) DO UPDATE SET phase = excluded.phase, step = excluded.step,
                changed_us = excluded.changed_us, tries = excluded.tries, why = excluded.why, shard = excluded.shard;
    END IF;
END $$;
"""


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
