"""Region (a shell): where calls come in, and which way they take.

A call is given its id and its deadline here, once. One for an entity that is in memory is handled in the turn of the
loop in which it comes; all others are routed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from operator import attrgetter
from typing import Any, Final

import structlog

from actorkit._util.deadlines import Deadlines
from actorkit._util.loops import elsewhere, running_loop
from actorkit.cluster.cluster import Cluster
from actorkit.errors import ConfigurationError, DeclarationError, JournalFailed, Unavailable
from actorkit.ids import NodeId, PersistenceId, shard_of
from actorkit.logs import here
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.built_in import BUILT_IN, built_in_type
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.declaration import EntityType, entity_type_of
from actorkit.persistence.messages import DELIVERY
from actorkit.persistence.services import EntityServices
from actorkit.remoting.remoting import Remoting
from actorkit.sharding.entities import Entities
from actorkit.sharding.leases import Leases
from actorkit.sharding.router import Router
from actorkit.sharding.routing import Routing
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Region", "declared_types"]

_log = structlog.get_logger("actorkit.sharding")

_POLL_S: Final = 0.01
"""The interval at which stopping looks if it is done: a rare wait for many things, not worth a signal from each."""
_CACHED_SHARDS_MAX: Final = 16_384


class Region:
    """The entities of one process. Implements ``CallTarget``."""

    def __init__(
        self,
        node: NodeId,
        settings: ShardingSettings,
        *,
        taken_over: Callable[[int, int, int], None],
        served: Callable[[Shard], None],
        evicted: Callable[[Shard], None],
    ) -> None:
        """Calls ``taken_over(shard, tenure, head)`` for a shard that others may have written before it became ours,
        ``served`` for each that has come to be owned here, and ``evicted`` once nothing of one in memory counts."""
        self._loop = asyncio.get_running_loop()
        self._deadlines = Deadlines(self._loop)
        self._node = node
        self._settings = settings
        self._taken_over = taken_over
        self._served = served
        self._evicted = evicted
        self._types: dict[str, EntityType] = {}
        self.on_register: Callable[[EntityType], None] = lambda _: None
        """Called with each entity type when it is first used."""
        self.may_hand_off: Callable[[int], bool] = lambda _: True
        """Asked with the number of a shard that belongs elsewhere, until it lets the hand-off begin."""
        self._order = 0
        self._id_prefix = f"{node.incarnation}-"
        self._cached_shards: dict[PersistenceId, Shard] = {}
        """The shards of recently called entities of other nodes. Hashing an id is slow."""
        self._tasks: set[asyncio.Task[None]] = set()
        self.is_stopping = False
        """True once stopping has begun: only what is in progress is brought to its end."""

    def start(
        self, services: EntityServices, cluster: Cluster, remoting: Remoting, unread: Callable[[PersistenceId], None]
    ) -> None:
        """Takes calls, and shards once ``cluster`` is started. ``unread`` is as ``Entities`` has it."""
        settings = self._settings
        self._services = services
        self.stamps = services.stamps
        self.memory = Entities(services, settings, name=str(self._node), type_of=self.known, unread=unread)
        self.leases = Leases(
            services.store,
            cluster,
            remoting,
            settings=settings,
            acquired=self._acquired,
            lost=self.evict,
            quiet=self.memory.is_quiet,
            fatal=services.fatal,
            stamps=self.stamps,
            may_go=lambda shard: self.may_hand_off(shard.number),
        )
        self.shards = self.leases.shards
        self.routing = Routing(self.shards, settings=settings, randomness=services.randomness)
        self.router = Router(
            self.routing,
            cluster,
            remoting,
            self.memory.deliver,
            self.drives,
            margin_s=settings.remote_margin_s,
            stamps=self.stamps,
        )
        self.begin_task(self.leases.keep_acquiring(), "actorkit.leases")
        self.begin_task(self.leases.keep_handing_off(), "actorkit.handoffs")

    async def stop(self) -> None:
        """Takes no more calls, waits for those in progress, here and at other nodes, and gives the shards up."""
        self.is_stopping = True
        for shard in self.shards:
            for call in self.routing.take_waiting(shard) if shard.epoch else ():
                call.fail(Unavailable(str(self._node), "its node is stopping"))
        until_s = self._loop.time() + self._settings.drain_timeout_s
        while self._loop.time() < until_s and (len(self._deadlines) or not self.memory.all_idle):
            await asyncio.sleep(_POLL_S)
        for pending in self._deadlines.pending():
            if isinstance(pending, Call):
                pending.expire("its node has stopped")
        self.memory.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._deadlines.close()
        await self.leases.stop()
        self.router.close()

    def begin_task(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Runs something that nobody waits for. If it crashes, which is a defect, the process must not go on."""
        task = self._loop.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.critical("region.task_crashed", task=task.get_name(), exc_info=error)
            self._services.fatal(JournalFailed(f"{task.get_name()} crashed: {error!r}"))

    # --------------------------------------------------------------------------------------------------------- calls

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        """Sends a call on its way; the future ends in its reply or in an error below ``CallError``.

        Calls of one sender to one entity are handled in the order in which they begin. Cancelling the future does not
        cancel the call.
        """
        loop = self._loop
        if running_loop() is not loop:
            call.close()
            raise elsewhere(f"{call!r}")
        if here.decision is not None:
            raise RuntimeError(
                f"{call!r} was begun inside a handler, which cannot wait for a reply. Pass it to self.send(...) "
                "instead."
            )
        if call.progress != "made":
            raise RuntimeError(
                f"{call!r} was already awaited, sent or closed. Call the method again to make a new call."
            )
        call.progress, call.future = "queued", loop.create_future()
        call.order = self._order = order = self._order + 1
        call.command_id = call.command_id or f"{self._id_prefix}{order}"
        within_s = self._services.settings.deadline_default_s if call.deadline_s is None else call.deadline_s
        call.begun_s = now_s = loop.time()
        call.deadline = now_s + within_s
        bucket = self._deadlines.recent.get(within_s)
        call.bucket = bucket = self._deadlines.within(within_s) if bucket is None else bucket
        bucket[call] = None
        entity = self.memory.here.get(call.pid)
        if self.is_stopping:
            call.fail(Unavailable(str(self._node), "its node is stopping"))
        elif entity is not None and entity.shard.direct:
            # No earlier call can be at another node: an entity comes into memory only once all of these are back.
            self.memory.take(entity, call)
        else:
            self.routing.submit(self._cached_shards.get(call.pid) or self._find_shard(call.pid), call)
            self.router.carry_out()
        return call.future

    def _find_shard(self, pid: PersistenceId) -> Shard:
        shard = self.shard_of(str(pid))
        if not shard.direct:
            if len(self._cached_shards) >= _CACHED_SHARDS_MAX:
                self._cached_shards.clear()
            self._cached_shards[pid] = shard
        return shard

    def drives(self, call: Call[Any]) -> bool:
        """True unless the call is a step of a workflow that another node may run by now.

        Asked whenever a call goes out, since it may have waited for long, and have been begun by that node since.
        """
        if call.fence is None or call.remote is not None:
            return True
        shard = self.shards[call.fence[0]]
        return shard.tenure == call.fence[1] and shard.lease_is_valid()

    # -------------------------------------------------------------------------------------------------------- shards

    def shard_of(self, stream: str) -> Shard:
        """The shard that a stream belongs to."""
        return self.shards[shard_of(stream, len(self.shards))]

    @property
    def served_shards(self) -> list[Shard]:
        """The shards whose calls are taken here."""
        return [shard for shard in self.shards if shard.direct]

    @property
    def entities(self) -> int:
        """The number of entities in memory."""
        return len(self.memory.here)

    def idle(self, shard: int) -> bool:
        """True if nothing that was begun in the shard waits for the store."""
        return self.memory.is_quiet(self.shards[shard])

    def owned_since(self, shard: int) -> int:
        """The shard's tenure, if nobody else can write it now, and nothing is stored that its entities do not know of;
        else 0."""
        owned = self.shards[shard]
        return owned.tenure if owned.lease_is_valid() and not self.memory.settles(owned) else 0

    def evict(self, shard: Shard) -> None:
        """Drops the shard's entities from memory, and routes their unanswered calls anew."""
        self._evicted(shard)
        unanswered = [call for call in self.memory.drop(shard) if not call.has_ended]
        for call in sorted([*unanswered, *self.routing.take_waiting(shard)], key=attrgetter("order")):
            if call.remote is not None:
                call.remote.hand_back(call)
            else:
                self.routing.submit(shard, call)
        self.router.carry_out()

    def _acquired(self, shard: Shard, unbroken: bool, head: int) -> None:
        if not unbroken:
            self._taken_over(shard.number, shard.tenure, head)
            # Whatever is there was handled, or accepted, for an earlier tenure.
            self.evict(shard)
        self.routing.resume(shard)
        self.router.carry_out()
        self.memory.resume()
        self._served(shard)

    # --------------------------------------------------------------------------------------------------------- types

    def register(self, cls: type[Any]) -> EntityType:
        """Registers a class, and returns its declaration.

        Raises ``DeclarationError`` for a second class of its name, ``EventMismatch`` where stored events do not fit it.
        """
        entity_type = entity_type_of(cls)
        if entity_type.name not in self._types:
            self._services.forms.admit(entity_type)
            self.on_register(entity_type)
        return _enter(self._types, entity_type)

    def known(self, name: str) -> EntityType:
        """The declaration of that name, among the classes that this program has defined.

        Raises ``ConfigurationError`` where there is none, or more than one.
        """
        if name in self._types:
            return self._types[name]
        if name in BUILT_IN:
            return self.register(built_in_type(name).cls)
        found = [declared for declared in _declared(PersistentActor) if declared.name == name]
        if len(found) != 1:
            what = "no entity class" if not found else f"{len(found)} entity classes"
            raise ConfigurationError(
                f"The program of node {self._node.name} has {what} named {name!r}. Check the name, and import the "
                "right class or @workflow function there. Pass a class in ActorSystem(entities=[...])."
            )
        return self.register(found[0].cls)

    def handler(self, entity_type: str, name: str) -> Handler:
        """The handler of an entity type. Raises ``ConfigurationError`` where there is none."""
        if not name:
            return DELIVERY
        handlers = (self._types.get(entity_type) or self.known(entity_type)).by_stored_name
        if name not in handlers:
            raise ConfigurationError(
                f"{entity_type} has no handler {name!r} in the program of node {self._node.name}. It has: "
                f"{', '.join(sorted(handlers))}."
            )
        return handlers[name]


def declared_types(registered: Iterable[type[Any]]) -> dict[str, EntityType | None]:
    """The entity types of this program by name; ``None``: it has several of that name, and none of them is registered.

    Raises ``DeclarationError`` for a registered class that is no concrete persistent actor, or has another one's name.
    """
    types: dict[str, EntityType | None] = {}
    for entity_type in _declared(PersistentActor):
        types[entity_type.name] = None if entity_type.name in types else entity_type
    chosen: dict[str, EntityType] = {}
    for cls in registered:
        _enter(chosen, entity_type_of(cls))
    return types | chosen


def _enter(types: dict[str, EntityType], entity_type: EntityType) -> EntityType:
    cls, other = entity_type.cls, types.setdefault(entity_type.name, entity_type).cls
    if other is not cls:
        raise DeclarationError(
            f"{cls.__module__}.{cls.__qualname__} has the name {entity_type.name!r}, which "
            f"{other.__module__}.{other.__qualname__} already has, so they would share their events. Give one of them "
            f"another name, as in class {cls.__name__}(..., name='...')."
        )
    return entity_type


def _declared(cls: type[Any]) -> list[EntityType]:
    """The declarations of all living subclasses."""
    found: list[EntityType] = []
    for subclass in cls.__subclasses__():
        if subclass.entity_type is not None:
            found.append(subclass.entity_type)
        found += _declared(subclass)
    return found
