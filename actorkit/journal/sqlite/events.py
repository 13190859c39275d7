"""Reading events from SQLite. Replays and projections read a whole page of events as one row.

The interpreter's lock is taken and let go once for each row that is read. So rows of their own cost a replay as much as
folding them does, and against a busy event loop each of them waits for the interpreter. Here SQLite itself puts a page
together: one row, whose columns hold all sequences, types, versions, lengths and payloads. Of 100,000 events that takes
50 ms, during which Python folds the page before, where five columns of rows took 80 ms of Python's own time.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import msgspec

from actorkit.errors import JournalCorrupt
from actorkit.journal.bulk import OUTCOME_MAX_BYTES, Skimmed
from actorkit.journal.listing import DELETED_TYPE
from actorkit.journal.positions import POSITION_BITS, POSITION_MASK
from actorkit.journal.protocols import EventPage, Recorded, StoredEvent, StreamStart
from actorkit.journal.sqlite.statements import KEYS_AT_ONCE

__all__ = [
    "COUNT_KEYS",
    "FIND_KEY",
    "FIND_KEYS",
    "IS_DELETED",
    "READ_EVENTS",
    "READ_LARGE",
    "READ_LOG",
    "READ_LOGS",
    "READ_STARTS",
    "READ_STREAM",
    "RECENT_KEYS",
    "SCAN_STREAMS",
    "SKIM_EVENTS",
    "outcomes_of",
    "page_of",
    "records_of",
    "skimmed",
    "starts_of",
]


_RANGE = "record.stream = start.stream AND sequence BETWEEN first AND first + ?3 - 1"
READ_EVENTS = f"""
    WITH start(stream, first, head) AS MATERIALIZED (
        SELECT id,
            (SELECT min(sequence) FROM record WHERE record.stream = stream.id AND sequence > ?2),
            (SELECT max(sequence) FROM record WHERE record.stream = stream.id)
        FROM stream WHERE name = ?1),
    page(stream, first, last, head) AS MATERIALIZED (
        SELECT stream, first,
            CASE WHEN (SELECT total(length(payload)) FROM record WHERE {_RANGE}) <= ?4 THEN first + ?3 - 1
            ELSE (SELECT max(first, coalesce(max(sequence), first)) FROM
                (SELECT sequence, sum(length(payload)) OVER (ORDER BY sequence) AS bytes FROM record WHERE {_RANGE})
                WHERE bytes <= ?4)
            END, head
        FROM start WHERE first IS NOT NULL)
    SELECT head, max(time_us), json_group_array(sequence), json_group_array(type), json_group_array(version),
        group_concat(length(payload), 's') || 's', CAST(group_concat(payload, '') AS BLOB)
    FROM page CROSS JOIN record ON record.stream = page.stream AND sequence BETWEEN first AND last"""  # noqa: S608
"""The events of stream ?1 after ?2: at most ?3, and no more than fit in ?4 bytes unless the first alone does not.

Lengths are written as ``struct`` has them (``54s54s60s``). ``group_concat`` takes a blob for text of the database's
encoding, which is UTF-8, and so leaves its bytes alone; that they are all there is checked against the lengths.
"""

READ_STARTS = """
    WITH wanted(n, name) AS (VALUES {wanted}),
    start(n, stream, snapshot, keyed, head) AS MATERIALIZED (
        SELECT n, stream.id, EXISTS (SELECT 1 FROM snapshot WHERE snapshot.stream = wanted.name),
            EXISTS (SELECT 1 FROM record WHERE record.stream = stream.id AND key IS NOT NULL),
            (SELECT max(sequence) FROM record WHERE record.stream = stream.id)
        FROM wanted LEFT JOIN stream ON stream.name = wanted.name WHERE wanted.name IS NOT NULL),
    event(n, row, total) AS MATERIALIZED (
        SELECT n, row, sum(length(payload)) OVER (ORDER BY n, sequence)
        FROM start CROSS JOIN record ON record.stream = start.stream AND sequence BETWEEN 1 AND ?
        WHERE NOT snapshot)
    SELECT (SELECT json_group_array(json_array(n, snapshot, keyed, coalesce(head, 0))) FROM start
            WHERE snapshot OR stream IS NOT NULL),
        json_group_array(json_array(n, sequence, time_us, type, version)),
        group_concat(length(payload), 's') || 's', CAST(group_concat(payload, '') AS BLOB)
    FROM event CROSS JOIN record USING (row) WHERE total <= ?"""
"""The first events of many streams, as far as they fit into so many bytes."""

_IS_SMALL = "length(payload) + length(metadata) + coalesce(length(outcome), 0) <= 4096"
READ_LOGS = f"""
    WITH wanted(n, first, last) AS (VALUES {{wanted}})
    SELECT json_group_array(log >> {POSITION_BITS}), json_group_array(log & {POSITION_MASK}), json_group_array(name),
        json_group_array(coalesce(sequence, 0)), json_group_array(type), json_group_array(version),
        json_group_array(time_us), json_group_array(epoch), json_group_array(key), json_group_array(outcome IS NULL),
        group_concat(printf('%ds%ds%ds', length(payload), length(metadata), length(outcome)), ''),
        CAST(group_concat(payload || metadata || coalesce(outcome, ''), '') AS BLOB)
    FROM wanted CROSS JOIN record ON log > first AND log <= last CROSS JOIN stream ON stream.id = record.stream
    WHERE {_IS_SMALL}"""  # noqa: S608 - our own constants
"""The small records in ranges of the logs. With large ones it could be more than SQLite puts into a row."""

_RECORD = f"""SELECT record.log >> {POSITION_BITS}, record.log & {POSITION_MASK}, stream.name,
    coalesce(record.sequence, 0), record.type, record.version, record.payload, record.time_us, record.epoch,
    record.metadata, record.key, record.outcome FROM record JOIN stream ON stream.id = record.stream"""  # noqa: S608

READ_STREAM = f"""SELECT log >> {POSITION_BITS}, log & {POSITION_MASK}, ?1, sequence, type, version, payload, time_us,
    epoch, metadata, key, outcome FROM record
    WHERE stream = (SELECT id FROM stream WHERE name = ?1) AND sequence > ?2 ORDER BY sequence LIMIT ?3"""  # noqa: S608

READ_LOG = f"{_RECORD} WHERE record.log > ? AND record.log <= ? ORDER BY record.log LIMIT ?"

READ_LARGE = f"""WITH wanted(n, first, last) AS (VALUES {{wanted}}) {_RECORD} WHERE row IN (
    SELECT row FROM wanted CROSS JOIN record ON log > first AND log <= last WHERE NOT {_IS_SMALL})"""  # noqa: S608

_KEYED = "record.stream = (SELECT id FROM stream WHERE name = ?) AND record.key IS NOT NULL AND record.time_us >= ?"

FIND_KEY = f"{_RECORD} WHERE {_KEYED} AND record.key = ? ORDER BY record.row DESC LIMIT 1"

FIND_KEYS = f"""
    WITH wanted(n, name, key, since_us) AS (VALUES {{wanted}})
    SELECT json_group_array(
        json_array(n, CASE WHEN length(outcome) > {OUTCOME_MAX_BYTES} THEN '' ELSE hex(outcome) END))
    FROM wanted CROSS JOIN record ON row = (
        SELECT row FROM record INDEXED BY record_key
        WHERE stream = (SELECT id FROM stream WHERE name = wanted.name) AND key = wanted.key
            AND time_us >= wanted.since_us ORDER BY row DESC LIMIT 1)
    WHERE outcome IS NOT NULL"""  # noqa: S608 - our own constant
"""The outcomes of the keys that are stored. A large one is empty."""

SKIM_EVENTS = """SELECT json_group_array(time_us), CAST(group_concat(metadata, '') AS BLOB) FROM record
    WHERE stream = (SELECT id FROM stream WHERE name = ?) AND sequence BETWEEN ? AND ?"""

RECENT_KEYS = f"{_RECORD} WHERE {_KEYED} ORDER BY record.time_us DESC, record.row DESC LIMIT ?"

COUNT_KEYS = f"SELECT count(*) FROM record WHERE {_KEYED}"  # noqa: S608 - our own constants

_NEWEST_TYPE = (
    "(SELECT type FROM record WHERE record.stream = stream.id AND sequence > 0 ORDER BY sequence DESC LIMIT 1)"
)
IS_DELETED = f"{_NEWEST_TYPE} IS '{DELETED_TYPE}'"

SCAN_STREAMS = f"""
    SELECT name, {IS_DELETED}, EXISTS (SELECT 1 FROM record WHERE record.stream = stream.id AND sequence IS NULL)
        AND coalesce({_NEWEST_TYPE} = '{DELETED_TYPE}', 1)
    FROM stream WHERE name >= ?1 AND name < ?2 AND name <> ?3 ORDER BY name LIMIT ?4"""  # noqa: S608 - our own constant


_integers = msgspec.json.Decoder(list[int]).decode
_texts = msgspec.json.Decoder(list[str]).decode
_starts = msgspec.json.Decoder(list[tuple[int, int, int, int]]).decode
_events = msgspec.json.Decoder(list[tuple[int, int, int, str, int]]).decode
_outcomes = msgspec.json.Decoder(list[tuple[int, str]]).decode


def outcomes_of(row: Sequence[Any]) -> list[tuple[int, bytes]]:
    """The outcomes that ``FIND_KEYS`` gives, each with the number of its key."""
    return [(n, bytes.fromhex(outcome)) for n, outcome in _outcomes(row[0])]


def skimmed(rows: Sequence[Sequence[Any]]) -> Skimmed:
    """The result of ``SKIM_EVENTS``."""
    return Skimmed(_integers(rows[0][0]), rows[0][1] or b"") if rows else Skimmed([], b"")


def page_of(stream: str, rows: Sequence[Sequence[Any]]) -> EventPage:
    """The page that ``READ_EVENTS`` gives. Raises ``JournalCorrupt`` where its columns contradict each other."""
    if not rows or rows[0][0] is None:
        return EventPage.of(())
    head, time_us, sequences_json, types_json, versions_json, lengths, content = rows[0]
    sequences, types, versions = _integers(sequences_json), _texts(types_json), _integers(versions_json)
    try:
        payloads = list(struct.Struct(f"<{lengths}").unpack(content))
    except struct.error as error:
        raise JournalCorrupt(
            f"The events of {stream} from {sequences[0]} on do not have their recorded lengths. Restore the journal "
            "from a backup."
        ) from error
    kinds: Sequence[tuple[str, int]]
    count = len(sequences)
    if types.count(types[0]) == versions.count(versions[0]) == count:
        kinds = [(types[0], versions[0])] * count
    else:
        kinds = list(zip(types, versions, strict=True))
    if sequences != sorted(sequences):
        # SQLite does not promise the order in which it puts things together.
        order = sorted(range(count), key=sequences.__getitem__)
        sequences, kinds = sorted(sequences), [kinds[number] for number in order]
        payloads = [payloads[number] for number in order]
    return EventPage(sequences, kinds, payloads, time_us, more=sequences[-1] < head)


def records_of(row: Sequence[Any]) -> list[Recorded]:
    """The records that ``READ_LOGS`` gives. Raises ``JournalCorrupt`` where its columns contradict each other."""
    *heads, times, epochs, keys, missing = map(msgspec.json.decode, row[:-2])
    try:
        parts = struct.Struct(f"<{row[-2] or ''}").unpack(row[-1] or b"")
    except struct.error as error:
        raise JournalCorrupt(
            f"The records of {heads[2][0]} and others do not have their recorded lengths. Restore the journal from a "
            "backup."
        ) from error
    outcomes = [None if is_missing else outcome for is_missing, outcome in zip(missing, parts[2::3], strict=True)]
    return list(map(Recorded, *heads, parts[::3], times, epochs, parts[1::3], keys, outcomes))


def starts_of(streams: Sequence[str], rows: Sequence[Sequence[Any]]) -> tuple[list[StreamStart], int]:
    """Returns the starts of the streams that ``READ_STARTS`` was asked for, and the bytes of payload that they have."""
    starts = [_NEW] * min(len(streams), KEYS_AT_ONCE)
    known, events, lengths, content = rows[0]
    try:
        payloads = struct.Struct(f"<{lengths or ''}").unpack(content or b"")
    except struct.error as error:
        raise JournalCorrupt(
            f"The events of {streams[0]} and others do not have their recorded lengths. Restore the journal from a "
            "backup."
        ) from error
    found: dict[int, list[StoredEvent]] = {}
    for (n, sequence, time_us, type, version), payload in zip(_events(events), payloads, strict=True):
        found.setdefault(n, []).append((sequence, type, version, payload, time_us))
    for n, snapshot, keyed, head in _starts(known):
        first = sorted(found.get(n, ()))
        alone = snapshot or (head and not first)
        page = None if alone else EventPage.of(first, more=bool(first) and first[-1][0] < head)
        starts[n] = StreamStart(page, bool(keyed))
    return starts, len(content or b"")


_NEW = StreamStart(EventPage.of(()), keyed=False)
