"""Entities (a shell): which entities of this process are in memory, and how they come and go.

They come with their first call, in crowds where many are asked for, and leave when they were idle for long, when there
are too many or they take too much room, or when their activation cannot go on.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable
from typing import Any, Final

from actorkit.errors import Overloaded, Unavailable
from actorkit.ids import PersistenceId
from actorkit.persistence.activation import Activator
from actorkit.persistence.calls import Call
from actorkit.persistence.decision import without_frames
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.entity import Entity
from actorkit.persistence.ownership import ShardOwnership
from actorkit.persistence.services import EntityServices
from actorkit.sharding.activation_queue import ActivationQueue
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Entities"]

_SWEEP_MIN_S: Final = 0.001
_SWEEP_MAX_S: Final = 1.0
"""The longest interval between sweeps: states and remembered keys grow also while no entity comes in."""
_LOOKS_OF_A_SWEEP: Final = 1_000
_LOOKS: Final = 64
"""The number of entities that are looked at in one turn of the loop: by a sweep (about 2 ms), and to make room."""
_QUEUE_TICK_S: Final = 0.1
"""The interval between checks for entities that wait in vain to come into memory."""
_READS_MAX: Final = 2
"""The most reads for crowds that are under way: the store has the next while the loop folds the one before."""
_ENTITY_BYTES: Final = 1_500
_MEMORY_PER_STORED_BYTE: Final = 5
"""The memory that an entity takes besides its state, and that a state takes for each byte of its MessagePack: rough."""


class Entities:
    """All entities of a region that are in memory."""

    def __init__(
        self,
        services: EntityServices,
        settings: ShardingSettings,
        *,
        name: str,
        type_of: Callable[[str], EntityType],
        unread: Callable[[PersistenceId], None],
    ) -> None:
        """Begins empty. ``unread`` is told of each entity that leaves because it could not be read."""
        self._services = services
        self._settings = settings
        self._name = name
        self._type_of = type_of
        self._unread = unread
        self._reactivate = self.reactivate
        """Bound once, since every entity keeps it."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._sweep_s = min(max(settings.passivate_after_s / 10, _SWEEP_MIN_S), _SWEEP_MAX_S)
        self._sweeps = 0
        """The number of sweeps so far: an entity's last use is told in these."""
        self._ticker: asyncio.TimerHandle | None = None
        self._gathering = False
        self._reads = 0
        self._queue = ActivationQueue(calls_max=settings.buffer_max_calls, entity_calls_max=services.settings.calls_max)
        self._activator = Activator(services, activated=self._activation_ended, unreadable=self._unreadable)
        self._activating: set[Entity] = set()
        """Entities that have newly come into memory and are not open yet."""
        self.here: OrderedDict[PersistenceId, Entity] = OrderedDict()
        """The entities in memory, the most recently used last."""
        self._by_shard: defaultdict[ShardOwnership, dict[PersistenceId, Entity]] = defaultdict(dict)

    def close(self) -> None:
        """Drops all entities, and those that wait to come into memory, whose calls have ended already."""
        for timer in (self._sweeper, self._ticker):
            if timer is not None:
                timer.cancel()
        self._queue.clear()
        for entity in list(self.here.values()):
            self.remove(entity)

    @property
    def all_idle(self) -> bool:
        return not self._queue and all(entity.idle for entity in self.here.values())

    def is_quiet(self, shard: Shard) -> bool:
        """True if nothing that was begun in the shard waits for the store."""
        return all(
            entity.gate.answers is None and entity.predecessor is None for entity in self._by_shard[shard].values()
        )

    def settles(self, shard: Shard) -> bool:
        """True if an entity of the shard, whose epoch was raised, is still finding out what became of its appends."""
        if shard.doubtful:
            shard.doubtful = any(entity.predecessor is not None for entity in self._by_shard[shard].values())
        return shard.doubtful

    # ------------------------------------------------------------------------------------------------- into memory

    def take(self, entity: Entity, call: Call[Any]) -> None:
        """Hands a call to an entity that is in memory: it is handled now, or behind those that wait already."""
        self.here.move_to_end(entity.pid)
        entity.used = self._sweeps
        if entity.waiting is None:
            entity.handle(call)
        elif len(entity.waiting) < self._services.settings.calls_max:
            entity.waiting.append(call)
        else:
            what = f"the call queue of {entity.pid}"
            call.fail(Overloaded(what, limit=len(entity.waiting), setting="PersistenceSettings.calls_max"))

    def deliver(self, shard: Shard, call: Call[Any]) -> None:
        """Hands a call to its entity, or queues it until that has come into memory."""
        entity = self.here.get(call.pid)
        if entity is not None:
            self.take(entity, call)
        else:
            self._shed(self._queue.add(shard, call))
            self.resume()

    def _shed(self, calls: list[Call[Any]]) -> None:
        limit = self._settings.buffer_max_calls
        for call in calls:
            what = f"the activation queue of node {self._name}"
            call.fail(Overloaded(what, limit=limit, setting="ShardingSettings.buffer_max_calls"))

    def resume(self) -> None:
        """Schedules bringing in the entities that wait; those of one turn of the loop come together."""
        if not self._gathering and self._queue:
            self._gathering = True
            self._services.loop.call_soon(self._activate_group)

    def _activate_group(self) -> None:
        self._gathering = False
        group: list[Entity] = []
        room = self._services.settings.openings_max - len(self._activating) if self._reads < _READS_MAX else 0
        while len(group) < room and (found := self._queue.next()) is not None:
            shard, calls = found
            if self._too_many:
                self._shrink(_LOOKS)
            if len(self.here) >= (bound := 2 * self._settings.entities_max):
                what = f"the table of active entities on node {self._name}"
                for call in calls:
                    call.fail(Overloaded(what, limit=bound, setting="ShardingSettings.entities_max"))
            elif (entity := self._create(calls[0].pid, shard, deque(calls))) is not None:
                group.append(entity)
        if group:
            self._shrink(_LOOKS)
            self._reads += 1
            self._activating.update(group)
            self._services.begin_task(self._recover_group(group), "actorkit.opening")
        if self._queue and self._ticker is None:
            self._tick()

    async def _recover_group(self, group: list[Entity]) -> None:
        try:
            await self._activator.activate_many(group)
        finally:
            self._reads -= 1
            self.resume()

    def _tick(self) -> None:
        self._shed(self._queue.tick(self._services.loop.time()))
        self._ticker = self._services.loop.call_later(_QUEUE_TICK_S, self._tick) if self._queue else None

    def _create(self, pid: PersistenceId, shard: ShardOwnership, calls: deque[Call[Any]]) -> Entity | None:
        """A new activation that the calls wait for; ``None``: they have been told why there is none."""
        try:
            entity = Entity(self._type_of(pid.type), pid, shard, self._services, self._reactivate, calls)
        except Exception as error:  # noqa: BLE001 - a constructor may raise anything; its callers are told
            without_frames(error)
            failure = Unavailable(str(pid), f"its constructor raised {error!r}")
            failure.__cause__ = error
            for call in calls:
                call.fail(failure)
            return None
        entity.used = self._sweeps
        self.here[pid] = self._by_shard[shard][pid] = entity
        if self._sweeper is None:
            self._sweeper = self._services.loop.call_later(self._sweep_s, self._sweep)
        return entity

    def _activation_ended(self, entity: Entity) -> None:
        """Frees the entity's place among those that are being opened."""
        if entity in self._activating:
            self._activating.discard(entity)
            self.resume()

    def _unreadable(self, entity: Entity) -> None:
        if not entity.ended:
            self.remove(entity)
        self._unread(entity.pid)

    def reactivate(self, ended: Entity) -> None:
        """Opens the successor of an activation that has ended by itself, and gives it the calls that wait."""
        waiting, ended.waiting = ended.waiting or deque(), None
        entity = self._create(ended.pid, ended.shard, waiting)
        if entity is None:
            self.remove(ended)
            for call in ended.take_back():
                call.fail(
                    Unavailable(str(ended.pid), "its constructor raised an exception when the entity was reloaded")
                )
            return
        entity.predecessor = ended
        self._activator.activate_alone(entity)

    # ------------------------------------------------------------------------------------------------ out of memory

    @property
    def _too_many(self) -> bool:
        count, memory = len(self.here), self._services.memory
        bytes = count * _ENTITY_BYTES + memory.states_bytes * _MEMORY_PER_STORED_BYTE + memory.keys_bytes
        return count > self._settings.entities_max or (bytes > self._settings.entities_max_bytes and count > 1)

    def _sweep(self) -> None:
        self._sweeps += 1
        self._shrink(_LOOKS_OF_A_SWEEP)
        self._sweeper = self._services.loop.call_later(self._sweep_s, self._sweep) if self.here else None

    def _shrink(self, looks: int) -> None:
        """Removes the least recently used entities while there are too many, or they were not used for long.

        Looks at a bounded number of them. What is not idle goes to the end of the line, so the next time goes on with
        those behind it.
        """
        here = self.here
        before, long_ago = len(here), self._sweeps - self._settings.passivate_after_s / self._sweep_s
        for _ in range(min(looks, before)):
            entity = next(iter(here.values()))
            if entity.used >= long_ago and not self._too_many:
                return
            if entity.idle:
                self.remove(entity)
            else:
                here.move_to_end(entity.pid)
                entity.used = self._sweeps
        if len(here) < before:
            # There may be more that can leave.
            self._services.loop.call_soon(self._shrink, looks)

    def remove(self, entity: Entity) -> None:
        """Removes an entity from memory: from now on calls go to a new activation."""
        del self.here[entity.pid], self._by_shard[entity.shard][entity.pid]
        self._activation_ended(entity)
        entity.end()

    def drop(self, shard: Shard) -> list[Call[Any]]:
        """Drops the entities of a shard that another node may write, or may have written.

        Returns the calls that have no answer; they are the caller's to look after.
        """
        calls = self._queue.take(shard)
        for entity in list(self._by_shard[shard].values()):
            self.remove(entity)
            calls += entity.take_back()
        return calls
