"""Entities (a shell): which entities of this process are in memory, and how they come and go.

They come with their first call, in crowds where many are asked for, and leave when they were idle for long, when there
are too many or they take too much room, or when their activation cannot go on.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Any, Final

from actorkit.errors import Overloaded, Unavailable
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.persistence.deciding import without_frames
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.entity import Entity
from actorkit.persistence.opening import Openings
from actorkit.persistence.services import EntityServices
from actorkit.sharding.activation_queue import ActivationQueue
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Entities"]

_SWEEPS: Final = 10
"""The number of sweeps for idle entities in one ``passivate_after_s``."""
_PASSIVATED_AT_ONCE: Final = 1_000
"""The number of entities that leave in one turn of the loop because they were idle for long: about 2 ms."""
_LOOKS: Final = 64
_LOOKS_OF_A_SWEEP: Final = 10_000
"""The number of entities that are looked at, at once, for some that can leave when there are too many."""
_LOOK_S: Final = 1.0
"""The interval between checks whether the entities in memory have grown too large."""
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
        shard_of_number: Callable[[int], Shard],
        type_of: Callable[[str], EntityType],
        unread: Callable[[PersistenceId], None],
    ) -> None:
        """Begins empty. ``unread`` is told of each entity that leaves because it could not be read."""
        self._services = services
        self._settings = settings
        self._name = name
        self._shard_of_number = shard_of_number
        self._type_of = type_of
        self._unread = unread
        self._reopen = self.reopen
        """Bound once, since every entity keeps it."""
        self._sweeper: asyncio.TimerHandle | None = None
        self._looker: asyncio.TimerHandle | None = None
        self._ticker: asyncio.TimerHandle | None = None
        self._gathering = False
        self._reads = 0
        self._queue = ActivationQueue(calls_max=settings.buffer_max_calls, entity_calls_max=services.settings.calls_max)
        self._openings = Openings(services, opened=self._opened, unreadable=self._unreadable)
        self._opening: set[Entity] = set()
        """Entities that have newly come into memory and are not open yet."""
        self.bound = 2 * settings.entities_max
        """The number of entities that there are at most."""
        self.here: OrderedDict[PersistenceId, Entity] = OrderedDict()
        """The entities in memory, the most recently used last."""
        self._by_shard: dict[int, dict[PersistenceId, Entity]] = {}
        self._sweep_number = 0
        """The number of the sweep: an entity's last use is told in these."""

    def stop_sweeping(self) -> None:
        for timer in (self._sweeper, self._looker):
            if timer is not None:
                timer.cancel()

    def close(self) -> None:
        """Drops all entities, and those that wait to come into memory, whose calls have ended already."""
        self.stop_sweeping()
        if self._ticker is not None:
            self._ticker.cancel()
        self._queue.clear()
        for entity in self.here.values():
            entity.leave()
        self.here.clear()
        self._by_shard.clear()
        self._opening.clear()

    @property
    def all_idle(self) -> bool:
        return not self._queue and all(entity.idle for entity in self.here.values())

    def _of(self, shard: Shard) -> Iterable[Entity]:
        """Returns the shard's entities that are in memory."""
        return self._by_shard.get(shard.shard, {}).values()

    def is_quiet(self, shard: Shard) -> bool:
        """True if nothing that was begun in the shard waits for the store."""
        return all(entity.answers is None and entity.predecessor is None for entity in self._of(shard))

    def settles(self, shard: Shard) -> bool:
        """True if an entity of the shard, whose epoch was raised, is still finding out what became of its appends."""
        if shard.doubtful:
            shard.doubtful = any(entity.predecessor is not None for entity in self._of(shard))
        return shard.doubtful

    # ------------------------------------------------------------------------------------------------- into memory

    def take(self, entity: Entity, call: Call[Any]) -> None:
        """Hands a call to an entity that is in memory."""
        self.here.move_to_end(entity.pid)
        entity.used = self._sweep_number
        if entity.waiting is None:
            entity.handle(call)
        else:
            entity.queue(call)

    def bring_in(self, call: Call[Any], shard: Shard) -> None:
        """Queues a call for an entity that is not in memory."""
        self._shed(self._queue.add(shard.shard, call))
        self.go_on()

    def _shed(self, calls: list[Call[Any]]) -> None:
        _overloaded(calls, f"what waits to come into memory on {self._name}", self._settings.buffer_max_calls)

    def go_on(self) -> None:
        """Schedules bringing in the entities that wait; those of one turn of the loop come together."""
        if self._queue and not self._gathering:
            self._gathering = True
            self._services.loop.call_soon(self._bring_in_many)

    def _bring_in_many(self) -> None:
        self._gathering = False
        openings_max = self._services.settings.openings_max
        crowd: list[Entity] = []
        while self._queue and len(self._opening) < openings_max and self._reads < _READS_MAX:
            found = self._queue.next(self._is_ready)
            if found is None:
                break
            number, pid, calls = found
            entity = self._activate(pid, self._shard_of_number(number), calls)
            if entity is not None:
                crowd.append(entity)
        if crowd:
            self._reads += 1
            self._services.begin_task(self._open(crowd), "actorkit.opening")
        if self._queue and self._ticker is None:
            self._tick()

    async def _open(self, crowd: list[Entity]) -> None:
        try:
            await self._openings.open_many(crowd)
        finally:
            self._reads -= 1
            self.go_on()

    def _is_ready(self, number: int) -> bool:
        return self._shard_of_number(number).direct

    def _tick(self) -> None:
        self._ticker = None
        self._shed(self._queue.tick(self._services.loop.time()))
        if self._queue:
            self._ticker = self._services.loop.call_later(_QUEUE_TICK_S, self._tick)

    def _activate(self, pid: PersistenceId, shard: Shard, calls: list[Call[Any]]) -> Entity | None:
        """A new activation, which is to be opened; ``None``: the calls have been told why there is none."""
        if len(self.here) >= self.bound:
            self._shrink(_LOOKS)
            if len(self.here) >= self.bound:
                _overloaded(calls, f"the memory for entities of {self._name}", self.bound)
                return None
        try:
            entity = Entity(self._type_of(pid.type), pid, shard, self._services, self._reopen)
        except Exception as error:  # noqa: BLE001 - a constructor may raise anything; its callers are told
            without_frames(error)
            failure = Unavailable(str(pid), f"it cannot be made: {error!r}")
            failure.__cause__ = error
            for call in calls:
                call.fail(failure)
            return None
        assert entity.waiting is not None
        entity.waiting.extend(calls)
        self._opening.add(entity)
        self._put(entity)
        if self._too_many:
            self._shrink(_LOOKS)
        return entity

    def _put(self, entity: Entity) -> None:
        entity.used = self._sweep_number
        self.here[entity.pid] = entity
        self._by_shard.setdefault(entity.shard.shard, {})[entity.pid] = entity
        if self._looker is None:
            self._look_later()
        if self._sweeper is None:
            self._sweep_later()

    def _opened(self, entity: Entity) -> None:
        """Frees the entity's place among those that are being opened."""
        if entity in self._opening:
            self._opening.discard(entity)
            self.go_on()

    def _unreadable(self, entity: Entity) -> None:
        if not entity.ended:
            self.remove(entity)
        self._unread(entity.pid)

    def reopen(self, ended: Entity) -> None:
        """Opens the successor of an activation that has ended by itself, and gives it the calls that wait."""
        try:
            entity = Entity(ended.entity_type, ended.pid, ended.shard, self._services, self._reopen)
        except Exception as error:  # noqa: BLE001 - as in _activate
            self.remove(ended)
            for call in ended.take_back():
                call.fail(Unavailable(str(ended.pid), f"it cannot be made again: {error!r}"))
            return
        entity.predecessor = ended
        if ended.waiting is not None:
            entity.waiting, ended.waiting = ended.waiting, None
        self._put(entity)
        self._services.begin_task(self._openings.open(entity), "actorkit.opening")

    # ------------------------------------------------------------------------------------------------ out of memory

    @property
    def _too_many(self) -> bool:
        count = len(self.here)
        if count > self._settings.entities_max:
            return True
        services = self._services
        bytes = count * _ENTITY_BYTES + services.states_bytes * _MEMORY_PER_STORED_BYTE + services.keys_bytes
        return bytes > self._settings.entities_max_bytes and count > 1

    def _shrink(self, looks: int) -> None:
        """Removes the least recently used idle entities while there are too many.

        Looks at a bounded number of them. What has to stay goes to the end of the line, so the next time goes on with
        those behind it.
        """
        here = self.here
        before = len(here)
        for _ in range(min(looks, before)):
            if not self._too_many:
                return
            entity = next(iter(here.values()))
            if entity.idle:
                self.remove(entity)
            else:
                here.move_to_end(entity.pid)
        if len(here) < before:
            # There may be more that can leave.
            self._services.loop.call_soon(self._shrink, looks)

    def _look_later(self) -> None:
        self._looker = asyncio.get_running_loop().call_later(_LOOK_S, self._look)

    def _look(self) -> None:
        """Checks the memory in use: states and remembered keys grow also while no entity comes in."""
        self._looker = None
        self._shrink(_LOOKS)
        if self.here:
            self._look_later()

    def remove(self, entity: Entity) -> None:
        """Removes an entity from memory: from now on calls go to a new activation."""
        del self.here[entity.pid]
        of_shard = self._by_shard[entity.shard.shard]
        del of_shard[entity.pid]
        if not of_shard:
            del self._by_shard[entity.shard.shard]
        self._opened(entity)
        entity.leave()

    def drop(self, shard: Shard) -> list[Call[Any]]:
        """Drops the entities of a shard that another node may write, or may have written.

        Returns the calls that have no answer; they are the caller's to look after.
        """
        calls: list[Call[Any]] = []
        for entity in list(self._of(shard)):
            self.remove(entity)
            calls += entity.take_back()
        return [*calls, *self._queue.take(shard.shard)]

    def _sweep_later(self) -> None:
        delay_s = self._settings.passivate_after_s / _SWEEPS
        self._sweeper = asyncio.get_running_loop().call_later(delay_s, self._sweep)

    def _sweep(self) -> None:
        self._sweeper = None
        self._sweep_number += 1
        self._passivate()
        self._shrink(_LOOKS_OF_A_SWEEP)
        if self.here:
            self._sweep_later()

    def _passivate(self) -> None:
        """Removes entities that were idle for long, a bounded number of them in each turn of the loop."""
        for entity in list(islice(self.here.values(), _PASSIVATED_AT_ONCE)):
            if self._sweep_number - entity.used <= _SWEEPS:
                return
            if entity.idle:
                self.remove(entity)
            else:
                # It is in use, and must not stand before the others.
                self.here.move_to_end(entity.pid)
                entity.used = self._sweep_number
        if self.here:
            self._services.loop.call_soon(self._passivate)


def _overloaded(calls: list[Call[Any]], what: str, limit: int) -> None:
    for call in calls:
        call.fail(Overloaded(what, limit=limit))
