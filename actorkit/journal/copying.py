"""Copying a journal into another one, whatever engines they are.

Logs grow only at the end. So they are copied shard by shard, and a run that was ended is gone on with where it was;
also while nodes run, so that little is left for when they have stopped. What is owed, and the little else that there
is, is copied then. In the end each row is read again on both sides and compared. Until then nobody else can open the
copy: where journals have their generation, it has a negative number, by which it is known what it is a copy of.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, TypeAlias

import msgspec

from actorkit.errors import ConfigurationError, JournalCorrupt, JournalUnavailable
from actorkit.journal.identity import identity_of
from actorkit.journal.parts import parts_of
from actorkit.journal.positions import POSITION_MASK
from actorkit.journal.protocols import KeptStore, Row, ShardStatus
from actorkit.journal.removed_ids import removal_counts

__all__ = ["copy_journal"]

_Read: TypeAlias = Callable[[Row, int], Awaitable[Sequence[Row]]]
"""Reads so many rows after a key."""

_TABLES: Final[dict[str, Row]] = {
    "message": (b"", b"", 0),
    "reminder": (b"", b""),
    "run": (b"",),
    "refused": (0,),
    "form": (b"", b"", 0, b""),
    "release": (0,),
}
"""All but the logs and what is made anew, each with a key before all that it has."""
_ORIGINS: Final[dict[str, Row]] = {"origin": (b"", 0)}
_GAPS: Final[dict[str, Row]] = {"gap": (0,)}
"""These two are copied only from a journal that has used deletion or retention. Others may lack the tables."""
_REMOVED_IDS: Final[dict[str, Row]] = {"removed_id": (-1,)}
"""A PostgreSQL journal that has not been upgraded lacks this table."""
_HEARTBEAT_WITHIN_S: Final = 3.0
_ROWS_FIRST: Final = 64
_ROWS_MAX: Final = 2_000
_PAGE_BYTES: Final = 4 << 20


async def copy_journal(
    source: KeptStore, target: KeptStore, *, in_use: bool, progress: Callable[[str, int, int], None]
) -> bool:
    """Copies what ``source`` has, which is open, into ``target``, which is not.

    False: nodes use it, so that only the logs were copied, which ``in_use`` allows. ``progress`` hears what is done,
    how much of it, and of how much. Raises ``ConfigurationError`` for a journal in use, and for a target with something
    else; ``JournalUnavailable`` where the source has changed meanwhile; ``JournalCorrupt`` where the copy differs.
    """
    users = await _live_members(source)
    if users and not in_use:
        raise ConfigurationError(
            f"These nodes use the journal: {', '.join(users[:5])}. Stop them first. Or copy most of it now with "
            "--in-use, and the rest after they have stopped."
        )
    shards = await source.status()
    await _begin(source, target)
    # The copy has all records in its database, so it has no archive, and its gaps are plain rows.
    features = await source.features() - {"archive", "packing"}
    for feature in sorted(features):
        await target.use_feature(feature)
    removes = not features.isdisjoint({"deletion", "retention"})
    tables, gaps = (_TABLES | _ORIGINS, _GAPS) if removes else (_TABLES, {})
    if await removal_counts(source, [""]) is not None:
        tables = tables | _REMOVED_IDS
    # Records that were removed since an earlier attempt go first, because a removed id may have new records.
    await _copy_tables(source, target, gaps)
    copied = {shard.shard: shard.head for shard in await target.status()}
    done, total = sum(copied.values()), sum(shard.head for shard in shards)
    for shard in shards:
        async for _, rows in _pages(_log(source, shard.shard, shard.head), (shard.shard, copied[shard.shard]), 2):
            await target.add_rows("record", rows)
            done += len(rows)
            progress("copied", done, total)
    if done < total:  # Removed records leave positions that have no row.
        progress("copied", total, total)
    if users:
        return False
    await target.clear_rows()
    await _copy_tables(source, target, tables)
    await _compare(source, target, shards, tables | gaps, progress)
    if _written(await source.status()) != _written(shards):
        raise JournalUnavailable(
            "The journal was used while it was copied. Stop its nodes, and run the copy again to finish it."
        )
    if (inbox := parts_of(source).inbox) is not None and await inbox.last_posted():
        raise ConfigurationError(
            "The journal's inbox has posted commands, which are not copied. Stop the programs that post them, let a "
            "node process them, and run the copy again."
        )
    await target.add_rows("head", [(shard.shard, shard.head) for shard in shards])
    await target.add_rows("shard", [(shard.shard, shard.epoch) for shard in shards])
    await target.add_rows("meta", [(b"identity", identity_of(source)), (b"generation", source.generation + 1)])
    return True


async def _live_members(store: KeptStore) -> list[str]:
    """Returns the members that still announce themselves: one that was killed is listed until others notice."""
    members = parts_of(store).members
    before = {member.member: member.beats for member in await members.list_members()}
    if before:
        await asyncio.sleep(_HEARTBEAT_WITHIN_S)
    return [each.member for each in await members.list_members() if each.beats != before.get(each.member)]


async def _begin(source: KeptStore, target: KeptStore) -> None:
    """Opens the target, and marks it as a copy of this source."""
    mark = -1 - int.from_bytes(blake2b(source.secret, digest_size=7).digest(), "big")
    await target.open(source.shards, copy_of=mark)
    if target.generation > 0:
        if any(shard.epoch for shard in await target.status()):
            raise ConfigurationError(
                "The target already holds another journal, or a finished copy of this one. Choose an empty target."
            )
        await target.add_rows("meta", [(b"generation", mark)])


async def _copy_tables(source: KeptStore, target: KeptStore, tables: Mapping[str, Row]) -> None:
    for table, first in tables.items():
        async for _, rows in _pages(_table(source, table), first, len(first)):
            await target.add_rows(table, rows)


async def _compare(
    source: KeptStore,
    target: KeptStore,
    shards: Sequence[ShardStatus],
    tables: Mapping[str, Row],
    progress: Callable[[str, int, int], None],
) -> None:
    done, total = 0, sum(shard.head for shard in shards)
    for shard in shards:
        first = (shard.shard, 0)
        await _compare_rows(_log(source, shard.shard), _log(target, shard.shard), first, f"shard {first[0]}")
        done += shard.head
        progress("compared", done, total)
    for table, first in tables.items():
        await _compare_rows(_table(source, table), _table(target, table), first, table)


async def _compare_rows(read: _Read, read_copy: _Read, first: Row, name: str) -> None:
    """Raises ``JournalCorrupt`` unless the rows are the same on both sides."""
    last = first
    async for after, rows in _pages(read, first, len(first)):
        if await read_copy(after, len(rows)) != rows:
            raise JournalCorrupt(
                f"The copy differs from the journal in {name}, after {after}. Delete the copy, and copy again."
            )
        last = rows[-1][: len(first)]
    if await read_copy(last, 1):
        raise JournalCorrupt(f"The copy has more rows than the journal in {name}. Delete the copy, and copy again.")


async def _pages(read: _Read, after: Row, keys: int) -> AsyncIterator[tuple[Row, Sequence[Row]]]:
    """All rows, in pages of about as many bytes, each with the key before it: the first ``keys`` columns."""
    limit = _ROWS_FIRST
    while rows := await read(after, limit):
        yield after, rows
        after = rows[-1][:keys]
        size = sum(len(value) for row in rows for value in row if isinstance(value, bytes))
        limit = min(_PAGE_BYTES * len(rows) // max(size, 1) + 1, _ROWS_MAX)


def _table(store: KeptStore, table: str) -> _Read:
    return lambda after, limit: store.read_rows(table, after=after, limit=limit)


def _log(store: KeptStore, shard: int, until: int = POSITION_MASK) -> _Read:
    async def read(after: Row, limit: int) -> Sequence[Row]:
        records = await store.read_log(shard, after=after[1], limit=limit)
        return [tuple(map(_as_bytes, msgspec.structs.astuple(each))) for each in records if each.position <= until]

    return read


def _as_bytes(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


def _written(shards: Sequence[ShardStatus]) -> list[tuple[int, int]]:
    return [(shard.epoch, shard.head) for shard in shards]
