"""Region (a shell): where calls come in, and which way they take.

A call is given its id here, once. While its shard has no owner that takes calls, it waits, within bounds and its
deadline. A call for an entity that is in memory is handled in the turn of the loop in which it comes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Coroutine, Iterable
from typing import Any, Final, Protocol

import structlog

from actorkit.deadlines import Deadlines
from actorkit.errors import ConfigurationError, DeclarationError, JournalFailed, Overloaded, Unavailable
from actorkit.ids import NodeId, PersistenceId, shard_of
from actorkit.logs import here
from actorkit.loops import elsewhere, running_loop
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.calls import Call, Handler
from actorkit.persistence.declaration import EntityType, entity_type_of
from actorkit.persistence.messages import DELIVERY
from actorkit.persistence.services import EntityServices
from actorkit.sharding.entities import Entities
from actorkit.sharding.leases import Leases, LocalMember
from actorkit.sharding.messages import RemoteCall
from actorkit.sharding.router import Router
from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Region", "Sharing", "declared_types"]

_log = structlog.get_logger("actorkit.sharding")

_POLL_S: Final = 0.01
"""The interval at which starting and stopping look if they are done: rare waits for many things, not worth a signal
each."""


class Sharing(Protocol):
    """Decides which shards this node owns."""

    def acquired(self, shard: Shard) -> None:
        """Notes that the shard is owned here, perhaps only under a newer epoch than before."""
        ...

    def lost(self, shard: Shard) -> None:
        """Evicts a shard that another node owns, or may own."""
        ...


class Region:
    """The entities of one process. Implements ``CallTarget``."""

    def __init__(
        self,
        *,
        node: NodeId,
        shards: int,
        membership: LocalMember,
        settings: ShardingSettings,
        taken_over: Callable[[int, int, int], None] = lambda shard, epoch, head: None,
        unread: Callable[[PersistenceId], None] = lambda pid: None,
    ) -> None:
        """``taken_over(shard, epoch, head)`` is called for shards that others may have written before they became ours,
        ``unread(pid)`` for an entity that leaves memory because it could not be read."""
        self._loop = asyncio.get_running_loop()
        self._deadlines = Deadlines(self._loop)
        self._node = node
        self._shards = shards
        self._membership = membership
        self._settings = settings
        self._taken_over = taken_over
        self._unread = unread
        self._types: dict[str, EntityType] = {}
        self._by_number: dict[int, Shard] = {}
        self._order = 0
        self._id_prefix = f"{node.incarnation}-"
        self.is_stopping = False
        """True once stopping has begun: only what is in progress is brought to its end."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._router: Router
        self._sharing: Sharing
        self._pipelines: Container[PersistenceId] = ()
        """Entities of which calls are on their way, which others must not overtake."""
        self.served: Callable[[Shard], None] = lambda shard: None
        """Called with each shard that has come to be owned here."""
        self.evicted: Callable[[Shard], None] = lambda shard: None
        """Called with each shard of which nothing in memory counts any more, before another node has it."""

    def start(self, services: EntityServices) -> None:
        self._services = services
        self._deadline_default_s = services.settings.deadline_default_s
        self.leases = Leases(
            services.store,
            membership=self._membership,
            settings=self._settings,
            acquired=self._acquired,
            lost=self._lost,
            fatal=services.fatal,
        )
        self.leases.start()
        self.memory = Entities(
            services,
            self._settings,
            name=str(self._node),
            shard_of_number=self.shard,
            type_of=self.known,
            unread=self._unread,
        )
        self._here = self.memory.here

    async def stop(self) -> None:
        """Takes no more calls, waits for those in progress, here and at other nodes, and gives the shards up."""
        self.is_stopping = True
        self.memory.stop_sweeping()
        for shard in self._by_number.values():
            while shard.waiting:
                self._refuse_stopping(shard.waiting.popleft())
        until_s = self._loop.time() + self._settings.drain_timeout_s
        while self._loop.time() < until_s and (len(self._deadlines) or not self.memory.all_idle):
            await asyncio.sleep(_POLL_S)
        self.give_up("its node has stopped")
        self.memory.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._deadlines.close()
        await self.leases.stop()

    def give_up(self, why: str) -> None:
        """Stops taking calls, and ends all that wait at once, as ``Call.give_up`` does."""
        self.is_stopping = True
        for call in self._deadlines.pending():
            if isinstance(call, Call):
                call.give_up(why)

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

    # --------------------------------------------------------------------------------------------------------- types

    def register(self, cls: type[Any]) -> EntityType:
        """Registers a class, and returns its declaration.

        Raises ``DeclarationError`` for a second class of its name, ``EventMismatch`` where stored events do not fit it.
        """
        entity_type = entity_type_of(cls)
        known = self._types.get(entity_type.name)
        if known is None:
            self._services.forms.admit(entity_type)
            known = self._types[entity_type.name] = entity_type
        _check_name(known, cls)
        return entity_type

    def known(self, name: str) -> EntityType:
        """The declaration of that name, among the classes that this program has defined.

        Raises ``ConfigurationError`` where there is none, or more than one.
        """
        entity_type = self._types.get(name)
        if entity_type is not None:
            return entity_type
        found = [declared for declared in _declared(PersistentActor) if declared.name == name]
        if len(found) != 1:
            what = "no persistent actor" if not found else f"{len(found)} classes of persistent actors"
            raise ConfigurationError(
                f"the program of node {self._node.name} has {what} of the name {name!r}: import the one that is meant "
                "there, and pass it as ActorSystem(entities=[...])"
            )
        return self.register(found[0].cls)

    def handler(self, entity_type: str, name: str) -> Handler:
        """The handler of an entity type. Raises ``ConfigurationError`` where there is none."""
        if not name:
            return DELIVERY
        handlers = self.known(entity_type).handlers
        handler = handlers.get(name)
        if handler is None:
            raise ConfigurationError(
                f"{entity_type} has no handler {name!r} in the program of node {self._node.name}, only "
                f"{', '.join(sorted(handlers))}"
            )
        return handler

    # --------------------------------------------------------------------------------------------------------- facts

    @property
    def served_shards(self) -> list[Shard]:
        """The shards whose calls are taken here."""
        return [shard for shard in self._by_number.values() if shard.direct]

    def idle(self, shard: int) -> bool:
        """True if nothing that was begun in the shard waits for the store."""
        return shard not in self._by_number or self.memory.is_quiet(self._by_number[shard])

    def owned_since(self, shard: int) -> int:
        """The epoch under which the shard was taken over from others, if nobody else can write it now, and nothing is
        stored that its entities do not know of; else 0."""
        owned = self._by_number.get(shard)
        if owned is None or not owned.ready or not owned.lease_is_valid() or self.memory.settles(owned):
            return 0
        return owned.unbroken_since

    @property
    def buffered(self) -> int:
        """The number of calls that wait for their shards to be ready."""
        return sum(len(shard.waiting) for shard in self._by_number.values())

    @property
    def entities(self) -> int:
        """The number of entities in memory."""
        return len(self._here)

    # --------------------------------------------------------------------------------------------------- other nodes

    def share(self, router: Router, sharing: Sharing) -> None:
        """Sets what routes calls and what decides which shards are owned here. Called before the first call."""
        self._router = router
        self._pipelines = router.pipelines
        self._sharing = sharing

    def arrived(self, pid: PersistenceId, handler: Handler, args: tuple[Any, ...], message: RemoteCall) -> Call[Any]:
        """A call that another node has sent, in the form in which it is handled here."""
        call: Call[Any] = Call(self, pid, handler, args, message.key, message.remaining_s)
        call.command_id, call.attempt, call.driver = message.command_id, message.attempt, message.driver
        if message.trace != call.trace:
            call.trace = message.trace
        self._has_begun(call, message.remaining_s)
        call.begun_s -= message.age_s
        return call

    # --------------------------------------------------------------------------------------------------------- calls

    def begin(self, call: Call[Any]) -> asyncio.Future[Any]:
        """Sends a call on its way; the future ends in its reply or in an error below ``CallError``.

        Calls of one sender to one entity are handled in the order in which they begin. Cancelling the future does not
        cancel the call.
        """
        if running_loop() is not self._loop:
            call.close()
            raise elsewhere(f"{call!r}")
        if here.decision is not None:
            raise RuntimeError(f"{call!r} was begun by a handler, which cannot wait for others: self.send(...) it")
        if call.progress != "made":
            raise RuntimeError(f"{call!r} was awaited, sent or closed before: make another one")
        within_s = call.deadline_s
        self._has_begun(call, self._deadline_default_s if within_s is None else within_s)
        order = self._order = self._order + 1
        call.order = order
        if not call.command_id:
            call.command_id = f"{self._id_prefix}{order}"
        entity = self._here.get(call.pid)
        if self.is_stopping:
            self._refuse_stopping(call)
        elif entity is not None and entity.shard.direct and call.pid not in self._pipelines:
            self.memory.take(entity, call)
        else:
            self._router.submit(self._number_of(call), call)
        return call.future

    def _has_begun(self, call: Call[Any], within_s: float) -> None:
        loop = self._loop
        bucket = self._deadlines.recent.get(within_s)
        if bucket is None:
            bucket = self._deadlines.within(within_s)
        bucket[call] = None
        call.bucket = bucket
        now_s = call.begun_s = loop.time()
        call.deadline = now_s + within_s
        call.future = loop.create_future()
        call.progress = "queued"

    def _refuse_stopping(self, call: Call[Any]) -> None:
        call.fail(Unavailable(str(self._node), "it is stopping"))

    def enter(self, call: Call[Any]) -> None:
        """Hands a call to its entity, whose shard is owned here: at once, or once its entities take calls."""
        entity = self._here.get(call.pid)
        self._take(self.shard(self._number_of(call) if entity is None else entity.shard.shard), call)

    def drives(self, call: Call[Any]) -> bool:
        """True unless the call is a step of a workflow that another node may run by now.

        Asked whenever a call goes out, since it may have waited for long, and have been begun by that node since.
        """
        if call.driver is None or call.hand_back is not None:
            return True
        shard = self.shard(call.driver[0])
        return shard.unbroken_since == call.driver[1] and shard.lease_is_valid()

    def _number_of(self, call: Call[Any]) -> int:
        return shard_of(str(call.pid), self._shards)

    def _take(self, shard: Shard, call: Call[Any]) -> None:
        if not shard.direct:
            self._buffer(shard, call)
            return
        entity = self._here.get(call.pid)
        if entity is None:
            self.memory.bring_in(call, shard)
        else:
            self.memory.take(entity, call)

    def _buffer(self, shard: Shard, call: Call[Any]) -> None:
        waiting = shard.waiting
        while waiting and waiting[0].progress != "queued":
            # Those whose deadline has passed only take up room, and pass first.
            waiting.popleft()
        if len(waiting) >= self._settings.buffer_max_calls:
            call.fail(Overloaded(f"the buffer of shard {shard.shard}", limit=self._settings.buffer_max_calls))
            return
        waiting.append(call)

    def shard(self, number: int) -> Shard:
        """The shard of that number, as this process sees it."""
        shard = self._by_number.get(number)
        if shard is None:
            shard = self._by_number[number] = Shard(number, self.leases, self._membership.valid)
        return shard

    def evict(self, shard: Shard) -> None:
        """Drops the shard's entities from memory, and routes their unanswered calls anew."""
        self.evicted(shard)
        calls = [*self.memory.drop(shard), *shard.waiting]
        shard.waiting.clear()
        for call in calls:
            if call.has_ended:
                continue
            if call.hand_back is not None:
                call.hand_back(call)
            else:
                self._router.submit(shard.shard, call)

    # -------------------------------------------------------------------------------------------------------- shards

    def _acquired(self, shard: Shard, unbroken: bool, head: int) -> None:
        shard.doubtful = True
        if not unbroken:
            self._taken_over(shard.shard, shard.unbroken_since, head)
            # Whatever is there was handled, or accepted, for an earlier ownership.
            self.evict(shard)
        self._flush(shard)
        self._sharing.acquired(shard)
        self.served(shard)

    def _lost(self, shard: Shard) -> None:
        """Reports a shard that another node owns, or may own."""
        self._sharing.lost(shard)

    def _flush(self, shard: Shard) -> None:
        """Delivers what has waited, as long as the shard is ready."""
        waiting = shard.waiting
        for _ in range(len(waiting)):
            if not shard.direct:
                return
            call = waiting.popleft()
            if self.is_stopping:
                self._refuse_stopping(call)
            elif call.progress == "queued":
                self._take(shard, call)
        self.memory.go_on()


def declared_types(registered: Iterable[type[Any]]) -> dict[str, EntityType | None]:
    """The entity types of this program by name; ``None``: it has several of that name, and none of them is registered.

    Raises ``DeclarationError`` where a registered class is no concrete persistent actor, or has the name of another
    one.
    """
    types: dict[str, EntityType | None] = {}
    for entity_type in _declared(PersistentActor):
        types[entity_type.name] = None if entity_type.name in types else entity_type
    chosen: dict[str, EntityType] = {}
    for entity_type in map(entity_type_of, registered):
        _check_name(chosen.setdefault(entity_type.name, entity_type), entity_type.cls)
    return types | chosen


def _check_name(known: EntityType, cls: type[Any]) -> None:
    if known.cls is not cls:
        other = f"{known.cls.__module__}.{known.cls.__qualname__}"
        raise DeclarationError(
            f"{cls.__module__}.{cls.__qualname__} has the name {known.name!r}, which {other} has already: they "
            f"would write into each other's streams; give one another, as in class {cls.__name__}(..., name='...')"
        )


def _declared(cls: type[Any]) -> list[EntityType]:
    """The declarations of all living subclasses."""
    found: list[EntityType] = []
    for subclass in cls.__subclasses__():
        if subclass.entity_type is not None:
            found.append(subclass.entity_type)
        found += _declared(subclass)
    return found
