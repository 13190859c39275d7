"""The read model of one process (a shell): what all entities publish, whoever runs them.

Each shard's owner has a document with the values of all its entities, which goes to all nodes. What nobody has told is
read from the journal.

When the journal's generation changes under a running node, as in a fail-over, published events may be lost. Every node
then reloads: it keeps showing its values and stays ready, but forgets their stamps, and the owners read their shards
again. Values that nobody has published again by the end are removed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import structlog

from actorkit._util.clock import Clock, Randomness
from actorkit._util.loops import check_loop
from actorkit.errors import ConfigurationError, JournalFailed
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Store
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.published import Published, Shown
from actorkit.readmodel.catching_up import CatchingUp
from actorkit.readmodel.journal_reader import JournalReader
from actorkit.readmodel.replicator import OwnedShards, Replicator
from actorkit.readmodel.settings import ReadModelSettings
from actorkit.readmodel.stamp import stamp_of, stamped
from actorkit.readmodel.tables import ReadModelCounters, Tables
from actorkit.readmodel.view import View
from actorkit.remoting.remoting import Remoting

__all__ = ["ReadModel"]

_log = structlog.get_logger("actorkit.readmodel")


class ReadModel:
    """All views of one process, and what keeps them up to date."""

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
        self._settings = settings
        self._clock = clock
        self._randomness = randomness
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self.counters = ReadModelCounters()
        self._tables = Tables(self.counters, settings)
        self._types: dict[str, EntityType] = {}
        self.replicator: Replicator
        """The exchange of values with other nodes; for experts."""
        self._started = False
        self._was_ready = False
        self._is_reloading = False
        self._skipped: dict[tuple[PersistenceId, str], int] = {}
        """The entities and views for which no value could be computed, each with the stamp that the view had then.
        Like the stamps, it is bounded by the number of entities."""
        reader = JournalReader(
            store,
            self._types,
            page_events=page_events,
            publish=self.publish,
            defer=lambda stream: self._catching_up.defer(stream),
            skipped=self._skip,
        )
        self._catching_up: CatchingUp = CatchingUp(
            store,
            reader,
            position=self._position,
            may_be_told=lambda shard: self.replicator.may_be_told(shard),
            caught_up=self._caught_up,
            wait_max_s=settings.adoption_wait_s,
            fatal=fatal,
        )

    # ------------------------------------------------------------------------------------------------------ life cycle

    def add(self, entity_type: EntityType) -> None:
        """Shows what this type publishes from now on.

        Raises ``ConfigurationError`` after the start: its part of the documents of its shards would be missing there.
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

    def replicate(self, remoting: Remoting, ownership: OwnedShards) -> None:
        """Sets up the exchange of published values with other nodes. Call it after all types have been added."""
        self.replicator = Replicator(
            remoting,
            ownership,
            store=self._store,
            clock=self._clock,
            randomness=self._randomness,
            settings=self._settings,
            counters=self.counters,
            views=self._tables.views,
            in_doubt=lambda: self._catching_up.busy if self._is_reloading else self._catching_up.in_doubt,
            changed=self._tables.take,
            tick=self._follow_generation,
            fatal=self._fatal,
        )
        self.replicator.start()
        self._started = True

    async def stop(self) -> None:
        await self._catching_up.stop()
        await self.replicator.stop()
        self._tables.close()

    # --------------------------------------------------------------------------------------------------------- reading

    def view(self, entity_type: EntityType, published: Published[Any, Any]) -> View[Any]:
        """Returns the view of what a method publishes. Raises as ``add``."""
        self.add(entity_type)
        table = self._tables.get(entity_type.name, published.name)
        assert table is not None
        return View(table.values, f"{entity_type.name}.{published.name}", partial(check_loop, self._loop))

    @property
    def not_ready(self) -> str | None:
        """``None`` if it shows everything, as far as is known; else why not."""
        if self._is_reloading and self._was_ready:
            return None
        if self._catching_up.is_partial and self._types:
            return f"its read model is incomplete. {self._catching_up.failure}"
        if self.replicator.catalog.uncovered and self._types:
            return f"its read model has no data yet for {self.replicator.catalog.uncovered} shards"
        if self._types and self.oldest_s == float("inf"):
            return "the age of its read model is not known yet"
        return None

    @property
    def skipped(self) -> int:
        """The number of entities that this node could not read or compute a value for, and has no newer value of.

        Other threads may read it.
        """
        missing = {key[0] for key, stamp in self._skipped.copy().items() if self._stamp(*key) <= stamp}
        return len(missing) + self._catching_up.retried

    def _skip(self, pid: PersistenceId, view: str) -> None:
        self._skipped[pid, view] = self._stamp(pid, view)

    def _stamp(self, pid: PersistenceId, view: str) -> int:
        table = self._tables.get(pid.type, view)
        return 0 if table is None else table.values.stamp(pid.id)

    @property
    def oldest_s(self) -> float:
        """The greatest possible age of a commit elsewhere that is not shown here.

        Infinite before it has been heard of.
        """
        return self.replicator.oldest_s()

    # -------------------------------------------------------------------------------------------------------- changing

    def publish(self, shard: int, type: str, view: str, id: str, sequence: int, shown: Shown | None) -> None:
        """Takes the value of an entity that has committed, in this process or as read from the journal."""
        table = self._tables.get(type, view)
        if table is None:
            return
        stamp = stamp_of(sequence, table.values.view_version)
        if table.values.put(id, stamp, None if shown is None else shown.value):
            self.replicator.published(shard, table.prefix + id, stamped(stamp, b"" if shown is None else shown.data))

    def taken_over(self, shard: int, epoch: int, head: int) -> None:
        """Catches up on a shard that this process has taken over from others; its log ends at ``head``."""
        self._follow_generation()
        if self._is_reloading:
            # New values reach the other nodes while the old ones are read.
            self.replicator.begin(shard, epoch, 0)
        self._catching_up.taken_over(shard, epoch, head)

    def _position(self, shard: int) -> int | None:
        position = self.replicator.catalog.position(shard)
        return None if self._is_reloading and not position else position

    def _caught_up(self, shard: int, epoch: int, head: int) -> None:
        self.counters.adopted += 1
        self.replicator.begin(shard, epoch, head)
        self._end_reload()

    def _follow_generation(self) -> None:
        if self.replicator.generation == self._store.generation:
            self._end_reload()
            return
        if self._types:
            _log.info("readmodel.reloading", why="the journal may have lost its newest events")
        self._was_ready, self._is_reloading = self.not_ready is None, True
        self._catching_up.forget()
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
        """Notes an entity that left memory unread: it may not have published what it committed last."""
        if pid.type in self._types:
            self._catching_up.read_entity(str(pid))
