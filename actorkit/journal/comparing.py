"""Compares two servers of one journal: the lag of a replica, and the records that a fail-over lost.

A shard's log only grows, and every record carries its epoch, its time and the id of its command. So two logs agree up
to some position and differ everywhere after it, and a binary search finds that position.

Retention leaves only the epoch of a removed record. A fail-over raises the epoch, so that still tells the logs apart.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Final

import msgspec

from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.removal import Gap, Gaps, gaps_in

__all__ = ["Lag", "lag_of", "lost_records"]

_RECORDS_AT_ONCE: Final = 256


class Lag(msgspec.Struct, frozen=True):
    """The records that the primary had when the comparison began, and that the replica lacked just after."""

    records: int
    shards: int
    """The number of shards that have such records."""
    oldest_us: int
    """The time of the oldest such record, in microseconds since 1970 UTC; 0 if there is none."""


async def lag_of(primary: Store, replica: Store) -> Lag:
    """Raises ``ConfigurationError`` unless the replica's logs are a prefix of the primary's."""
    _check_same_journal(primary, replica)
    wanted, replicated = await _heads(primary), await _heads(replica)
    # The primary is read again, because it may have grown and the replica with it.
    now = await _heads(primary)
    if any(head > now[shard] for shard, head in replicated.items()) or await _differing(primary, replica, replicated):
        raise ConfigurationError(
            "The replica has records that the primary lacks. Either the URLs are swapped, or the servers diverged in a "
            "fail-over. `actorkit journal diff REPLICA PRIMARY` exports those records."
        )
    first_missing = {shard: head + 1 for shard, head in replicated.items() if head < wanted[shard]}
    found = await _at(primary, first_missing)
    times_us = [record.time_us for record in found.values() if isinstance(record, Recorded)]
    for shard in [shard for shard, record in found.items() if not isinstance(record, Recorded)]:
        times_us += [record.time_us for record in await primary.read_log(shard, after=replicated[shard], limit=1)]
    records = sum(wanted[shard] - replicated[shard] for shard in first_missing)
    return Lag(records, len(first_missing), min(times_us, default=0))


async def lost_records(old: Store, new: Store) -> AsyncIterator[Recorded]:
    """Yields the records that ``old`` has and ``new`` lacks, by shard and position. ``new`` may be in use.

    Raises ``ConfigurationError`` if the two are different journals.
    """
    _check_same_journal(old, new)
    heads, new_heads = await _heads(old), await _heads(new)
    common = await _last_common(old, new, {shard: min(head, new_heads[shard]) for shard, head in heads.items()})
    for shard, head in heads.items():
        for after in range(common[shard], head, _RECORDS_AT_ONCE):
            for record in (await _read(old, {shard: (after, min(after + _RECORDS_AT_ONCE, head))}))[0]:
                yield record


def _check_same_journal(one: Store, other: Store) -> None:
    if one.secret != other.secret:
        raise ConfigurationError(
            "The URLs name two different journals. Compare a journal only with a replica or a backup of itself."
        )


async def _heads(store: Store) -> dict[int, int]:
    return {each.shard: each.head for each in await store.status()}


async def _last_common(one: Store, other: Store, ends: Mapping[int, int]) -> dict[int, int]:
    """Finds each shard's last position, up to ``ends``, at which both logs agree. Searches all shards together."""
    high = {shard: ends[shard] for shard in await _differing(one, other, ends)}
    low = {shard: 0 if shard in high else end for shard, end in ends.items()}
    while middles := {shard: (low[shard] + end) // 2 for shard, end in high.items() if end - low[shard] > 1}:
        differing = await _differing(one, other, middles)
        for shard, middle in middles.items():
            (high if shard in differing else low)[shard] = middle
    return low


async def _differing(one: Store, other: Store, positions: Mapping[int, int]) -> set[int]:
    """Returns the shards in which the two stores have different records at the given position."""
    ones, others = await _at(one, positions), await _at(other, positions)
    return {shard for shard, found in ones.items() if not _agree(found, others[shard])}


def _agree(one: Recorded | Gap, other: Recorded | Gap) -> bool:
    return one == other if isinstance(one, Recorded) and isinstance(other, Recorded) else one.epoch == other.epoch


async def _at(store: Store, positions: Mapping[int, int]) -> dict[int, Recorded | Gap]:
    """Reads the record or the gap at each shard's position. Position 0 has neither."""
    ranges = [(shard, (position - 1, position)) for shard, position in positions.items() if position]
    found: dict[int, Recorded | Gap] = {}
    for start in range(0, len(ranges), _RECORDS_AT_ONCE):
        records, gaps = await _read(store, dict(ranges[start : start + _RECORDS_AT_ONCE]))
        found |= {gap.shard: gap for gap in gaps.all} | {record.shard: record for record in records}
    return found


async def _read(store: Store, ranges: Mapping[int, tuple[int, int]]) -> tuple[list[Recorded], Gaps]:
    """Reads the records of these ranges, and the gaps if any records are missing."""
    records = await store.read_logs(ranges)
    if len(records) == sum(until - after for after, until in ranges.values()):
        return records, Gaps()
    gaps = await gaps_in(store, ranges)
    for shard, (after, until) in ranges.items():
        if gaps.first_lost(shard, after, until, (record.position for record in records if record.shard == shard)):
            raise JournalUnavailable(
                "Records are missing below the end of a log. Either a server was restarted or rewound during the "
                "comparison (try again), or its journal is damaged (run `actorkit journal verify`)."
            )
    return records, gaps
