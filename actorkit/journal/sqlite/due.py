"""Reading from SQLite what is due: first which reminders and lanes, then what they hold.

Both answers are one row (see ``events`` for why). Each shard's part of a page is found by the index of its
times, so that the work depends on how much is asked for, and not on how much there is.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import msgspec

from actorkit.errors import JournalCorrupt
from actorkit.journal.checks import LANE_MAX_BYTES, LANE_MAX_CALLS
from actorkit.journal.protocols import Due, DuePage

__all__ = ["FIND_DUE", "READ_CALLS", "READ_UNSETTLED", "DueRows", "find_parameters", "found_in", "page_of"]

_NOT_SKIPPED = "hex(stream) || '/' || hex(name) || lane NOT IN (SELECT value FROM json_each(?4))"
FIND_DUE = f"""
    WITH kind(lane) AS (VALUES (0), (1)),
    asked(lane, shard, first_us) AS MATERIALIZED (
        SELECT kind.lane, value,
            (SELECT min(at_us) FROM owed WHERE lane = kind.lane AND shard = value AND at_us IS NOT NULL)
        FROM json_each(?1) CROSS JOIN kind),
    part(rows) AS MATERIALIZED (
        SELECT (?3 + max(count(*), 1) - 1) / max(count(*), 1) FROM asked WHERE first_us <= ?2)
    SELECT (SELECT rows FROM part),
        (SELECT json_group_array(json_array(at_us, row, asked.shard, asked.lane)) FROM asked CROSS JOIN owed ON row IN (
            SELECT row FROM owed WHERE lane = asked.lane AND shard = asked.shard AND at_us <= ?2 AND {_NOT_SKIPPED}
            ORDER BY at_us LIMIT (SELECT rows + 1 FROM part))
        WHERE first_us <= ?2),
        (SELECT json_group_array(json_array(shard, (
            SELECT at_us FROM owed WHERE lane = asked.lane AND shard = asked.shard AND at_us > ?2 AND {_NOT_SKIPPED}
            ORDER BY at_us LIMIT 1)))
        FROM asked WHERE first_us IS NOT NULL)"""  # noqa: S608 - our own constants
"""Finds what is due at ?2 in the shards ?1, except ?4: the lanes and the reminders of each get an equal part of ?3
rows, and one more to show that there is one; then the time of the next row of each after ?2."""

READ_CALLS = f"""
    WITH item(n, shard, lane, stream, name, at_us, tries) AS MATERIALIZED (
        SELECT key, shard, lane, stream, name, at_us, tries FROM json_each(?1) CROSS JOIN owed ON row = value
        WHERE at_us IS NOT NULL),
    call(n, row, number, bytes) AS MATERIALIZED (
        SELECT n, row, number, length(call) FROM item CROSS JOIN owed ON row IN (
            SELECT row FROM owed WHERE lane = item.lane AND stream = item.stream AND name = item.name
            ORDER BY number LIMIT {LANE_MAX_CALLS})),
    taken(n, row, total) AS MATERIALIZED (
        SELECT n, row, sum(bytes) OVER (ORDER BY n) FROM (
            SELECT *, sum(bytes) OVER before AS sum, row_number() OVER before AS place FROM call
            WINDOW before AS (PARTITION BY n ORDER BY number))
        WHERE sum <= {LANE_MAX_BYTES} OR place = 1),
    cut(n) AS MATERIALIZED (
        SELECT coalesce(min(n), 1 << 60) FROM taken WHERE total > ?2 AND n > (SELECT min(n) FROM taken))
    SELECT (SELECT json_group_array(json_array(n, shard, stream, name, lane, at_us, tries)) FROM item
            WHERE n < (SELECT n FROM cut)),
        json_group_array(json_array(n, number)), group_concat(length(call), 's') || 's',
        CAST(group_concat(call, '') AS BLOB)
    FROM taken CROSS JOIN owed USING (row) WHERE n < (SELECT n FROM cut)"""  # noqa: S608 - our own constants
"""Reads the content of the lanes and reminders whose first rows are ?1, as far as it fits in ?2 bytes, unless the first
alone does not."""

READ_UNSETTLED = """
    WITH RECURSIVE wanted(n, sender, number, name) AS (VALUES {wanted}),
    target(sender, name) AS MATERIALIZED (
        SELECT sender, (SELECT min(name) FROM owed WHERE lane = 1 AND stream = sender)
        FROM (SELECT DISTINCT sender FROM wanted WHERE name IS NULL)
        UNION ALL
        SELECT sender, (SELECT min(name) FROM owed WHERE lane = 1 AND stream = sender AND name > target.name)
        FROM target WHERE name IS NOT NULL)
    SELECT json_group_array(n) FROM (
        SELECT n FROM wanted CROSS JOIN target USING (sender) CROSS JOIN owed
            ON lane = 1 AND stream = sender AND owed.name = target.name AND owed.number = wanted.number
        WHERE wanted.name IS NULL
        UNION ALL SELECT n FROM wanted CROSS JOIN owed
            ON lane = 0 AND stream = sender AND owed.name = wanted.name AND owed.number = wanted.number)"""
"""Finds the settlements whose rows are still there. They name no receiver, so each lane of the sender is searched."""

_rows = msgspec.json.Decoder(list[tuple[int, int, int, int]]).decode
_times = msgspec.json.Decoder(list[tuple[int, int | None]]).decode
_items = msgspec.json.Decoder(list[tuple[int, int, str, str, bool, int, int]], strict=False).decode
_calls = msgspec.json.Decoder(list[tuple[int, int]]).decode


class DueRows(NamedTuple):
    """The rows to be returned, with the shard and time of each, and the times when there is more."""

    rows: list[tuple[int, int, int]]
    next_us: dict[int, int]


def find_parameters(
    shards: Sequence[int], until_us: int, limit: int, skip: Collection[tuple[str, str, bool]]
) -> tuple[str, int, int, str]:
    skipped = [f"{_hex(stream)}/{_hex(name)}{int(lane)}" for stream, name, lane in skip]
    encode = msgspec.json.encode
    return encode(list(shards)).decode(), until_us, max(limit, 0), encode(skipped).decode()


def _hex(text: str) -> str:
    return text.encode(errors="replace").hex().upper()


def found_in(row: Sequence[Any], limit: int) -> DueRows:
    """Chooses among what ``FIND_DUE`` has found: the oldest, each shard's part at most."""
    part, rows, later = row
    found = DueRows([], {})
    taken = Counter[tuple[int, int]]()
    for at_us, id, shard, lane in sorted(_rows(rows)):
        if len(found.rows) < limit and taken[shard, lane] < part:
            taken[shard, lane] += 1
            found.rows.append((id, shard, at_us))
        else:
            found.next_us.setdefault(shard, at_us)
    for shard, next_us in _times(later):
        if next_us is not None:
            found.next_us[shard] = min(next_us, found.next_us.get(shard, next_us))
    return found


def page_of(found: DueRows, row: Sequence[Any]) -> DuePage:
    """The page that ``READ_CALLS`` gives for the rows that were found.

    What is missing did not fit, or has changed meanwhile: there is more to read at once, then.
    """
    items, numbers, lengths, content = row
    calls: dict[int, list[tuple[int, bytes]]] = {}
    try:
        parts = struct.Struct(f"<{lengths or ''}").unpack(content or b"")
    except struct.error as error:
        raise JournalCorrupt(
            "The stored messages and reminders do not have their recorded lengths. Restore the journal from a backup."
        ) from error
    for (n, number), call in zip(_calls(numbers), parts, strict=True):
        calls.setdefault(n, []).append((number, call))
    page = DuePage([], found.next_us)
    read: set[int] = set()
    for n, shard, stream, name, lane, at_us, tries in sorted(_items(items)):
        read.add(n)
        page.items.append(Due(shard, stream, name, lane, at_us, tries, tuple(sorted(calls.get(n, ())))))
    for n, (_, shard, at_us) in enumerate(found.rows):
        if n not in read:
            page.next_us[shard] = min(at_us, page.next_us.get(shard, at_us))
    return page
