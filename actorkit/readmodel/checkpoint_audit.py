"""Compares the values of view checkpoints with those that this node computes from the events.

A view's identity does not cover a file or a setting that its code reads. So a node replays a sample before it uses a
checkpoint, and replays everything if a value differs. A change can also affect only a few entities. So once the node is
ready, it slowly replays all restored entities, and reports a difference as ``audit`` does. Either finding makes the
view distrusted, and later cold starts compute it from the events.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Final, NamedTuple

import structlog

from actorkit._util.strain import Strain
from actorkit.ids import PersistenceId, shard_of
from actorkit.journal.partitioned.groups import in_partition
from actorkit.journal.protocols import Store
from actorkit.journal.reading.listing import scan_streams
from actorkit.journal.records import ScannedStream
from actorkit.persistence.published import Shown
from actorkit.readmodel.audit import ViewAudit, is_same
from actorkit.readmodel.catalog import Catalog
from actorkit.readmodel.checkpoint_rows import CheckpointRows, stream_of
from actorkit.readmodel.journal_reader import JournalReader, ReadViews
from actorkit.readmodel.tables import Tables, ViewTable
from actorkit.readmodel.value_versions import VALUE_VERSION_BYTES, is_placeholder, value_version_in, value_version_of

_log = structlog.get_logger("actorkit.readmodel")
_SAMPLE: Final = 16
"""A sample has so many entities with a value, and as many from the journal's list, which may have had none."""
_LISTED_AT_ONCE: Final = 128
_WAIT_S: Final = 10.0
_PAUSE_PER_WORK: Final = 19
_PAUSE_MAX_S: Final = 30.0


class Held(NamedTuple):
    """The values of a shard that are to be checked, and the position of their checkpoint."""

    position: int
    values: Mapping[str, bytes]


class _Value(NamedTuple):
    shard: int
    pid: PersistenceId
    table: ViewTable
    sequence: int
    shown: Shown | None


class _Replayed:
    """The ``ReadViews`` that collect values instead of publishing them."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self.values: list[_Value] = []
        self.failed_keys: list[str] = []

    def shows(self, pid: PersistenceId, sequence: int) -> bool:
        return False

    def needs_deletion(self, pid: PersistenceId) -> bool:
        return False

    def is_active(self, pid: PersistenceId) -> bool | None:
        return False

    def follows(self, stream: str) -> bool:
        return False

    def replayed(self, shard: int, pid: PersistenceId, view: str, sequence: int, shown: Shown | None) -> None:
        table = self._tables.get(pid.type, view)
        assert table is not None
        self.values.append(_Value(shard, pid, table, sequence, shown))

    def skip(self, pid: PersistenceId, view: str, sequence: int) -> None:
        self.failed_keys.append(self._tables.prefix(pid.type, view) + pid.id)


class CheckpointAudit:
    """Checks the checkpoints of one partition: a sample before their use, and all values afterwards."""

    def __init__(
        self,
        store: Store,
        rows: CheckpointRows,
        tables: Tables,
        catalog: Catalog,
        *,
        partition: int,
        reader: Callable[[ReadViews], JournalReader],
        audit: ViewAudit,
        skip: Callable[[str], None],
        strain: Strain,
    ) -> None:
        """``skip(key)`` reports a value that this node cannot compute."""
        self._store = store
        self._rows = rows
        self._tables = tables
        self._catalog = catalog
        self._partition = partition
        self._reader = reader
        self._audit = audit
        self._skip = skip
        self._strain = strain
        self._random = Random(0)  # noqa: S311 - a sample
        self._sampled: Counter[str] = Counter()
        self._rejected: set[str] = set()
        self._unchecked: defaultdict[str, dict[int, Held]] = defaultdict(dict)
        self._has_work = asyncio.Event()

    async def accepts(self, type: str, shards: Mapping[int, Held]) -> bool:
        """Return whether a sample of the type's entities has the values that these checkpoints hold."""
        if type not in self._rejected and self._sampled[type] < _SAMPLE:
            await self._sample(type, shards)
        return type not in self._rejected

    async def _sample(self, type: str, shards: Mapping[int, Held]) -> None:
        keys = [key for held in shards.values() for key in held.values if key.startswith(f"{type}/")]
        keys = self._random.sample(keys, min(len(keys), _SAMPLE))
        listed = self._within(shards, await self._page(type, after=""))
        streams = sorted({*map(stream_of, keys), *listed[:_SAMPLE]})
        replayed = _Replayed(self._tables)
        reader = self._reader(replayed)
        long = await reader.read_together(streams)
        if long and not replayed.values:
            # Long and archived histories are costly, so one stands for all.
            await reader.replay(PersistenceId.parse(self._random.choice(long)))
        for value in replayed.values:
            if await self._differs(value, shards[value.shard]):
                self._rejected.add(type)
                _log.warning("readmodel.checkpoint_differs", stream=str(value.pid), view=value.table.published.name)
                await self._rows.distrust([value.table.prefix])
                return
        for key in replayed.failed_keys:
            data = shards[shard_of(stream_of(key), self._store.shards)].values.get(key)
            if data is None or not is_placeholder(value_version_in(data)):
                self._rejected.add(type)
        self._sampled[type] += len(streams)

    def restored(self, type: str, shard: int, position: int) -> None:
        """Schedule the check of all values of a type in a shard."""
        self._unchecked[type][shard] = Held(position, self._catalog.replica(shard).entries)
        self._has_work.set()

    async def run(self) -> None:
        """Run forever. Raises ``JournalFailed``."""
        while True:
            await self._has_work.wait()
            await asyncio.sleep(_WAIT_S)
            if any(self._catalog.position(shard) is None for each in self._unchecked.values() for shard in each):
                continue
            unchecked = self._unchecked
            self._unchecked = defaultdict(dict)
            self._has_work.clear()
            for type, shards in unchecked.items():
                await self._check_all(type, shards)

    async def _check_all(self, type: str, shards: Mapping[int, Held]) -> None:
        after = ""
        while True:
            with self._rows.tolerating_errors():
                while page := await self._page(type, after=after):
                    for stream in await self._check(self._within(shards, page), shards, is_long=False):
                        await self._check([stream], shards, is_long=True)
                    after = page[-1].stream
                _log.info("readmodel.checkpoint_checked", type=type, shards=len(shards))
                return
            await asyncio.sleep(_PAUSE_MAX_S)

    async def _check(self, streams: Sequence[str], shards: Mapping[int, Held], *, is_long: bool) -> list[str]:
        """Check a group of short histories or one long one, and pause. Return the streams that were too long."""
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        replayed = _Replayed(self._tables)
        long: list[str] = []
        if is_long:
            with self._strain.giving_way():
                await self._reader(replayed).replay(PersistenceId.parse(streams[0]))
        else:
            long = await self._reader(replayed).read_together(streams)
        for value in replayed.values:
            held = shards[value.shard]
            # A fail-over replaces the replica, and computes its values anew.
            if await self._differs(value, held) and self._catalog.replica(value.shard).entries is held.values:
                self._audit.report(value.table, value.pid.id)
        for key in replayed.failed_keys:
            self._skip(key)
        worked_s = loop.time() - began_s
        pause_s = min(_PAUSE_PER_WORK * worked_s, _PAUSE_MAX_S)
        await asyncio.sleep(pause_s + self._strain.pause_s(pause_s))
        return long

    async def _differs(self, value: _Value, held: Held) -> bool:
        table = value.table
        data = held.values.get(table.prefix + value.pid.id)
        if data is not None:
            is_comparable = value_version_in(data) == value_version_of(value.sequence, table.published.version)
            return is_comparable and not is_same(table, data[VALUE_VERSION_BYTES:], value.shown)
        if value.shown is None:
            return False
        # The entity has published None, unless it has changed since the checkpoint.
        events = await self._store.read_stream(str(value.pid), after=value.sequence - 1, limit=2)
        return len(events) == 1 and events[0].position <= held.position

    async def _page(self, type: str, *, after: str) -> list[ScannedStream]:
        page = partial(scan_streams, type=type, after=after, limit=_LISTED_AT_ONCE)
        return await in_partition(self._store, self._partition, page)

    def _within(self, shards: Mapping[int, Held], page: Sequence[ScannedStream]) -> list[str]:
        living = (each.stream for each in page if not each.is_deleted)
        return [stream for stream in living if shard_of(stream, self._store.shards) in shards]
