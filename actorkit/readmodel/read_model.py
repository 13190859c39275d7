"""The read model of one node: connects the local views, their replication, and catching up from the journal.

A value takes this path. An entity commits, and its node calls ``publish``, which updates the local view and the shard's
document. ``Replicator`` sends the document's changes to the other nodes, where ``Tables`` decodes them into the views.
A value that its owner never published, as after a crash, is read from the journal by ``CatchingUp``.

When the journal's generation changes under a running node, as in a database fail-over, published events may have been
lost. A view could then hold a version that the journal does not have, and would ignore the entity's new values as too
old. So every node *reloads*: it keeps showing its values and stays ready, but forgets their versions, and each owner
reads its shards again. When every shard is up to date, the values that were not published again are removed.
A fail-over of a partition other than home reloads only its shards; see ``catalog``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import structlog

from actorkit._util.clock import Clock, Randomness
from actorkit._util.loops import check_loop
from actorkit.errors import ConfigurationError, JournalFailed
from actorkit.ids import PersistenceId, shard_of
from actorkit.journal.partitioned.bulkheads import PerPartition, home_of
from actorkit.journal.protocols import Store
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.published import Published, Shown
from actorkit.readmodel.catching_up import CatchingUp
from actorkit.readmodel.journal_reader import JournalReader
from actorkit.readmodel.replicator import OwnedShards, Replicator
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.readmodel.tables import ReadModelCounters, Tables
from actorkit.readmodel.value_versions import value_version_of, versioned
from actorkit.readmodel.view import View
from actorkit.remoting.remoting import Remoting

__all__ = ["ReadModel"]

_log = structlog.get_logger("actorkit.readmodel")


class ReadModel:
    """All views of one node, and the components that keep them up to date."""

    def __init__(
        self,
        store: Store,
        *,
        page_events: int,
        settings: ReadModelSettings,
        clock: Clock,
        randomness: Randomness,
        fatal: Callable[[JournalFailed], None],
    ) -> None:
        self._store = store
        self._home = home_of(store)
        self._settings = settings
        self._clock = clock
        self._randomness = randomness
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self.counters = ReadModelCounters()
        self._tables = Tables(self.counters, settings)
        self._types: dict[str, EntityType] = {}
        self.replicator: Replicator
        """The component that exchanges published values with other nodes. ``replicate`` creates it."""
        self._started = False
        self._was_ready = False
        self._is_reloading = False
        self._skipped: dict[tuple[PersistenceId, str], int] = {}
        """The values that could not be computed, by entity and view name.

        Each key maps to the value version that the view held at the time of the failure. The dict has at most one item
        for each entity and view.
        """
        self._catching_up = PerPartition(store, partial(self._new_catching_up, page_events))

    def _new_catching_up(self, page_events: int, partition: int) -> CatchingUp:
        reader = JournalReader(
            self._store,
            self._types,
            partition=partition,
            page_events=page_events,
            publish=self.publish,
            defer=lambda stream: self._catching_up.all[partition].defer(stream),
            skipped=self._skip,
        )
        return CatchingUp(
            self._store,
            reader,
            position=self._position,
            expects_document=lambda shard: self.replicator.expects_document(shard),
            caught_up=self._caught_up,
            wait_max_s=self._settings.adoption_wait_s,
            fatal=self._fatal,
        )

    # ------------------------------------------------------------------------------------------------------ life cycle

    def add(self, entity_type: EntityType) -> None:
        """Create the views of an entity type, if it has ``@published`` methods.

        Raises ``ConfigurationError`` once replication has started, because the data sent so far lacks the new views.
        """
        if not entity_type.published or entity_type.name in self._types:
            return
        if self._started:
            raise ConfigurationError(
                f"{entity_type.name} was defined after the system had started, so its published values are not "
                "available. Import the module of its class before the start."
            )
        self._types[entity_type.name] = entity_type
        self._tables.add(entity_type)

    def replicate(self, remoting: Remoting, ownership: OwnedShards, *, is_off: bool = False) -> None:
        """Set up the exchange of published values with other nodes. Call it after all types have been added.

        ``is_off`` is for a client, which ignores the values that other nodes send.
        """
        self.replicator = Replicator(
            remoting,
            ownership,
            store=self._store,
            clock=self._clock,
            randomness=self._randomness,
            settings=self._settings,
            counters=self.counters,
            views=self._tables.views,
            in_doubt=self._is_in_doubt,
            reloading=self._begin_shard_reload,
            reloaded=self._end_shard_reload,
            changed=self._tables.take,
            tick=self._follow_generation,
            is_off=is_off,
            fatal=self._fatal,
        )
        self.replicator.start()
        self._started = True

    async def stop(self) -> None:
        for each in self._catching_up.all:
            await each.stop()
        await self.replicator.stop()
        self._tables.close()

    # --------------------------------------------------------------------------------------------------------- reading

    def view(self, entity_type: EntityType, published: Published[Any, Any]) -> View[Any]:
        """Return the view of a ``@published`` method.

        Raises ``ConfigurationError`` if the entity type was defined after the system had started.
        """
        self.add(entity_type)
        table = self._tables.get(entity_type.name, published.name)
        assert table is not None
        return View(table.values, f"{entity_type.name}.{published.name}", partial(check_loop, self._loop))

    @property
    def not_ready(self) -> str | None:
        """The reason why the views are incomplete, for the readiness check; ``None`` if they are ready."""
        if self._is_reloading and self._was_ready:
            return None
        for each in self._catching_up.all:
            if each.is_partial and self._types:
                return f"its read model is incomplete. {each.failure}"
        if self.replicator.catalog.uncovered and self._types:
            return f"its read model has no data yet for {self.replicator.catalog.uncovered} shards"
        if self._types and self.oldest_s == float("inf"):
            return "the age of its read model is not known yet"
        return None

    @property
    def skipped(self) -> int:
        """The number of entities whose view entries may be missing or stale, because computing their values failed.

        Other threads may read it.
        """
        missing = {
            key[0] for key, value_version in self._skipped.copy().items() if self._value_version(*key) <= value_version
        }
        return len(missing) + sum(each.retried for each in self._catching_up.all)

    def _skip(self, pid: PersistenceId, view: str) -> None:
        self._skipped[pid, view] = self._value_version(pid, view)

    def _value_version(self, pid: PersistenceId, view: str) -> int:
        table = self._tables.get(pid.type, view)
        return 0 if table is None else table.values.value_version(pid.id)

    @property
    def oldest_s(self) -> float:
        """An upper bound on how far the views lag behind the journal; infinity while that is unknown for any shard."""
        return self.replicator.oldest_s()

    # -------------------------------------------------------------------------------------------------------- changing

    def publish(self, shard: int, type: str, view: str, id: str, sequence: int, shown: Shown | None) -> None:
        """Show an entity's committed value in the local view, and replicate it. ``None`` removes the entry."""
        table = self._tables.get(type, view)
        if table is None:
            return
        value_version = value_version_of(sequence, table.values.view_version)
        if table.values.put(id, value_version, None if shown is None else shown.value):
            self.replicator.published(
                shard, table.prefix + id, versioned(value_version, b"" if shown is None else shown.data)
            )

    def taken_over(self, shard: int, epoch: int, head: int) -> None:
        """Start bringing the views up to date with a shard that this node has acquired under ``epoch``.

        ``head`` is the last position of the shard's log at that time.
        """
        self._follow_generation()
        is_begun = self.replicator.taken_over(shard, epoch)
        if self._is_reloading and not is_begun:
            # Start the document at once, so that new values reach the other nodes while the old ones are read.
            self.replicator.begin(shard, epoch, 0)
        self._catching_up.of_shard(shard).taken_over(shard, epoch, head)

    def _is_in_doubt(self, shard: int) -> bool:
        catching_up = self._catching_up.all[shard % self._catching_up.count]
        return catching_up.busy if self._is_reloading else catching_up.in_doubt

    def _begin_shard_reload(self, shard: int, keys: Iterable[str]) -> None:
        self._catching_up.of_shard(shard).forget_shard(shard)
        shards = self._store.shards
        self._skipped = {key: at for key, at in self._skipped.items() if shard_of(str(key[0]), shards) != shard}
        for values, id in self._tables.located(keys):
            values.doubt(id)

    def _end_shard_reload(self, lost: Iterable[str]) -> None:
        for values, id in self._tables.located(lost):
            values.remove_doubted(id)

    def _position(self, shard: int) -> int | None:
        position = self.replicator.catalog.position(shard)
        return None if self._is_reloading and not position else position

    def _caught_up(self, shard: int, epoch: int, head: int) -> None:
        self.counters.adopted += 1
        self.replicator.begin(shard, epoch, head)
        self._end_reload()

    def _follow_generation(self) -> None:
        if self.replicator.generation == self._home.generation:
            self._end_reload()
            return
        if self._types:
            _log.info("readmodel.reloading", why="the journal may have lost its newest events")
        self._was_ready, self._is_reloading = self.not_ready is None, True
        for each in self._catching_up.all:
            each.forget()
        self._skipped.clear()
        self.replicator.forget()
        for table in self._tables:
            table.values.begin_reload()

    def _end_reload(self) -> None:
        if self._is_reloading and self.replicator.catalog.oldest_s(self._clock.lease_s()) < float("inf"):
            self._is_reloading = False
            for table in self._tables:
                table.values.end_reload()

    def unread(self, pid: PersistenceId) -> None:
        """Replay an entity whose recovery failed, because the views may lack its last commit."""
        if pid.type in self._types:
            self._catching_up.of_stream(str(pid)).read_entity(str(pid))
