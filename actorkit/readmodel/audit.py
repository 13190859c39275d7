"""Notices a view whose values depend on something that its identity does not cover, such as a file or a clock.

The evidence is two different values for one version of an entity. An activation computes the second value anyway. For
the other entities, a node replays a small sample while it receives values from its peers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, Final

import structlog

from actorkit.errors import JournalError
from actorkit.ids import PersistenceId, shard_of
from actorkit.journal.protocols import Store
from actorkit.persistence.history import actor_with
from actorkit.persistence.published import Shown
from actorkit.persistence.recovery import Recovery
from actorkit.readmodel.replica import Replica
from actorkit.readmodel.tables import ReadModelCounters, Tables, ViewTable
from actorkit.readmodel.value_versions import VALUE_VERSION_BYTES, value_version_in, value_version_of
from actorkit.serialization.comparison import has_equal_fields

_log = structlog.get_logger("actorkit.readmodel")
_FIRST_S: Final = 10.0
_INTERVAL_S: Final = 60.0
_SAMPLE_MAX: Final = 16
"""The number of entities that are replayed for each view."""
_EVENTS_MAX: Final = 100
_KEYS_MAX: Final = 2_000
"""The number of keys after which a sample looks at no further shard."""


class ViewAudit:
    """Compares the values that a node holds with those that it computes."""

    def __init__(self, store: Store, tables: Tables, replica: Callable[[int], Replica]) -> None:
        self._store = store
        self._tables = tables
        self._replica = replica
        self._random = Random(0)  # noqa: S311 - a sample
        self.findings: dict[str, str] = {}
        """The report for each affected view, by key prefix. It stays, because any other entry may be wrong too."""

    def compare(self, shard: int, table: ViewTable, id: str, value_version: int, shown: Shown | None) -> None:
        """Report the view if it holds another value than ``shown`` for this version."""
        held = self._replica(shard).entries.get(table.prefix + id)
        if held is None or value_version_in(held) != value_version or table.prefix in self.findings:
            return
        if _is_same(table, held[VALUE_VERSION_BYTES:], shown):
            return
        stream = f"{table.prefix.partition('/')[0]}/{id}"
        why = (
            f"The view holds a value of {stream} that this node does not compute from the same events. If a file or a "
            f"setting has changed, raise the version of {table.published.name} in @published. If that method depends "
            "on a clock or on the order of a set, remove the dependence."
        )
        self.findings[table.prefix] = why
        _log.warning("readmodel.values_differ", stream=stream, view=table.published.name, why=why)

    async def run(self, counters: ReadModelCounters) -> None:
        """Run forever. An idle cluster reads nothing."""
        received = 0
        await asyncio.sleep(_FIRST_S)
        while True:
            # A deploy that changes a view already keeps the journal busy.
            is_following = any(self._replica(shard).lacking for shard in range(self._store.shards))
            if received != counters.updates_received and not is_following:
                pending = counters.updates_received
                # Other components report an outage.
                with suppress(JournalError):
                    keys = self._some_keys()
                    for table in self._tables:
                        await self._sample(table, keys)
                    received = pending
            await asyncio.sleep(_INTERVAL_S)

    def _some_keys(self) -> list[str]:
        keys: list[str] = []
        for shard in self._random.sample(range(self._store.shards), self._store.shards):
            if len(keys) < _KEYS_MAX:
                keys += self._replica(shard).entries
        return keys

    async def _sample(self, table: ViewTable, keys: list[str]) -> None:
        ids = [key.removeprefix(table.prefix) for key in keys if key.startswith(table.prefix)]
        ids = [id for id in ids if table.values.version(id) < _EVENTS_MAX]
        if not ids or table.prefix in self.findings:
            return
        owner: Any = table.published.owner
        entity_type = owner.entity_type
        pids = [PersistenceId(entity_type.name, id) for id in self._random.sample(ids, min(len(ids), _SAMPLE_MAX))]
        shards = [shard_of(str(pid), self._store.shards) for pid in pids]
        replicas = list(map(self._replica, shards))
        starts = await self._store.read_starts(list(map(str, pids)), limit=_EVENTS_MAX)
        for pid, shard, replica, start in zip(pids, shards, replicas, starts, strict=True):
            await asyncio.sleep(0)
            # A long history costs too much. A fail-over replaces the replica, and may have lost these events.
            if start.events is None or start.events.more or self._replica(shard) is not replica:
                continue
            # The user's code may raise anything. The entity's next activation reports that.
            with suppress(Exception):
                recovery = Recovery(entity_type.new_state())
                recovery.fold(entity_type, str(pid), start.events)
                if recovery.sequence and not recovery.is_deleted:
                    shown = table.published.shown(actor_with(entity_type, pid, recovery))
                    value_version = value_version_of(recovery.sequence, table.published.version)
                    self.compare(shard, table, pid.id, value_version, shown)


def _is_same(table: ViewTable, held: bytes, shown: Shown | None) -> bool:
    if shown is None:
        return not held
    if held == shown.data:
        return True
    try:
        # Each process encodes a set in its own order.
        return has_equal_fields(table.published.decode(held), shown.value)
    except ValueError:
        return False
