"""Copies a journal into another one, of the same or of another engine.

Logs grow only at the end. So they are copied shard by shard, an interrupted copy resumes where it stopped, and most
records can be copied while nodes run. The outbox and the other small tables are copied once the nodes have stopped.
Finally every row is read again on both sides and compared.

Until then no other program can open the copy, because its generation is a negative number. That number, the copy's
*mark*, also identifies the source.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from hashlib import blake2b
from typing import Any, Final, TypeAlias

import msgspec

from actorkit.errors import ConfigurationError, JournalCorrupt, JournalUnavailable
from actorkit.journal.identity import identity_of
from actorkit.journal.parts import Maintenance, parts_of
from actorkit.journal.positions import POSITION_MASK
from actorkit.journal.protocols import Row, ShardStatus, Store
from actorkit.journal.removed_ids import removal_counts
from actorkit.journal.run_attributes import warn_not_indexed
from actorkit.journal.run_search import attribute_index

__all__ = ["copy_journal"]

_Read: TypeAlias = Callable[[Row, int], Awaitable[Sequence[Row]]]
"""A function that reads rows. It takes the key after which to start, and the maximum number of rows."""

_TABLES: Final[dict[str, Row]] = {
    "message": (b"", b"", 0),
    "reminder": (b"", b""),
    "run": (b"",),
    "refused": (0,),
    "form": (b"", b"", 0, b""),
    "release": (0,),
}
"""The tables that every copy includes besides the logs. Each maps to a key that sorts before all of its rows."""
_ORIGINS: Final[dict[str, Row]] = {"origin": (b"", 0)}
_GAPS: Final[dict[str, Row]] = {"gap": (0,)}
"""The table of gaps. It and ``_ORIGINS`` are copied only if the source has used deletion or retention, because
other journals may lack these tables.
"""
_REMOVED_IDS: Final[dict[str, Row]] = {"removed_id": (-1,)}
"""The table that counts removed run ids. It is copied only if it exists: PostgreSQL adds it in an upgrade."""
_PROMISES: Final[dict[str, Row]] = {"promise": (-1, b"")}
"""The appends that committed transactions still lack. Only a source that has used transactions surely has the table."""
_RUN_ATTRIBUTES: Final[dict[str, Row]] = {"run_attribute": (b"", b"")}
"""The attributes of runs. They are copied after the runs, if both journals have the table."""
_HEARTBEAT_WITHIN_S: Final = 3.0
_ROWS_FIRST: Final = 64
_ROWS_MAX: Final = 2_000
_PAGE_BYTES: Final = 4 << 20


async def copy_journal(
    source: Store, target: Store, *, in_use: bool, progress: Callable[[str, int, int], None]
) -> bool:
    """Copy the open journal ``source`` into ``target``, which this function opens.

    Args:
        source: The journal to copy.
        target: An empty journal, or an unfinished copy of ``source``.
        in_use: Allow nodes to be running on ``source``. Only the logs are copied then.
        progress: Called with the current stage, the amount done and the total.

    Returns:
        True if the copy is complete, false if nodes were running.

    Raises:
        ConfigurationError: Nodes are running without ``in_use``, the inbox has commands, or the target is not empty.
        JournalUnavailable: The source changed during the copy.
        JournalCorrupt: The copy differs from the source.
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
    if "transactions" in features:
        tables = tables | _PROMISES
    if await attribute_index(source) is not None:
        if await attribute_index(target) is None:
            warn_not_indexed("the copy")
        else:
            tables = tables | _RUN_ATTRIBUTES
    # Records that were removed since an earlier attempt go first, because a removed id may have new records.
    await _copy_tables(source, target, gaps)
    copied = {shard.shard: shard.head for shard in await target.status()}
    done, total = sum(copied.values()), sum(shard.head for shard in shards)
    for shard in shards:
        async for _, rows in _pages(_log(source, shard.shard, shard.head), (shard.shard, copied[shard.shard]), 2):
            await _maintenance(target).add_rows("record", rows)
            done += len(rows)
            progress("copied", done, total)
    if done < total:  # Removed records leave positions that have no row.
        progress("copied", total, total)
    if users:
        return False
    await _maintenance(target).clear_rows()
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
    await _maintenance(target).add_rows("head", [(shard.shard, shard.head) for shard in shards])
    await _maintenance(target).add_rows("shard", [(shard.shard, shard.epoch) for shard in shards])
    await _maintenance(target).add_rows(
        "meta", [(b"identity", identity_of(source)), (b"generation", source.generation + 1)]
    )
    return True


async def _live_members(store: Store) -> list[str]:
    """Return the members that still send heartbeats. A killed member stays listed until another one removes it."""
    members = parts_of(store).members
    before = {member.member: member.beats for member in await members.list_members()}
    if before:
        await asyncio.sleep(_HEARTBEAT_WITHIN_S)
    return [each.member for each in await members.list_members() if each.beats != before.get(each.member)]


async def _begin(source: Store, target: Store) -> None:
    """Open the target, and mark it as a copy of this source."""
    mark = -1 - int.from_bytes(blake2b(source.secret, digest_size=7).digest(), "big")
    await _maintenance(target).open(source.shards, copy_of=mark)
    if target.generation > 0:
        if any(shard.epoch for shard in await target.status()):
            raise ConfigurationError(
                "The target already holds another journal, or a finished copy of this one. Choose an empty target."
            )
        await _maintenance(target).add_rows("meta", [(b"generation", mark)])


async def _copy_tables(source: Store, target: Store, tables: Mapping[str, Row]) -> None:
    for table, first in tables.items():
        async for _, rows in _pages(_table(source, table), first, len(first)):
            await _maintenance(target).add_rows(table, rows)


async def _compare(
    source: Store,
    target: Store,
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
    """Raise ``JournalCorrupt`` unless the rows are the same on both sides."""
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
    """Read all rows in pages that have about the same size in bytes. Yield ``(after, rows)`` for each page.

    ``after`` is the key after which the page starts. A row's key is its first ``keys`` columns.
    """
    limit = _ROWS_FIRST
    while rows := await read(after, limit):
        yield after, rows
        after = rows[-1][:keys]
        size = sum(len(value) for row in rows for value in row if isinstance(value, bytes))
        limit = min(_PAGE_BYTES * len(rows) // max(size, 1) + 1, _ROWS_MAX)


def _maintenance(store: Store) -> Maintenance:
    if (maintenance := parts_of(store).maintenance) is None:
        raise ConfigurationError(
            f"{type(store).__name__} cannot be copied or copied into, because it is not a KeptStore. Use a SQLite "
            "or PostgreSQL journal."
        )
    return maintenance


def _table(store: Store, table: str) -> _Read:
    return lambda after, limit: _maintenance(store).read_rows(table, after=after, limit=limit)


def _log(store: Store, shard: int, until: int = POSITION_MASK) -> _Read:
    async def read(after: Row, limit: int) -> Sequence[Row]:
        records = await store.read_log(shard, after=after[1], limit=limit)
        return [tuple(map(_as_bytes, msgspec.structs.astuple(each))) for each in records if each.position <= until]

    return read


def _as_bytes(value: Any) -> Any:
    return value.encode() if isinstance(value, str) else value


def _written(shards: Sequence[ShardStatus]) -> list[tuple[int, int]]:
    return [(shard.epoch, shard.head) for shard in shards]
