"""The composition root (a shell): the public ``ActorSystem``, and the only place that wires the parts together."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Sequence
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import datetime
from types import TracebackType
from typing import Any, Self, TypeVar, cast, overload

import structlog

from actorkit import logs
from actorkit._util.clock import Clock, Randomness, SystemClock, SystemRandomness
from actorkit._util.forks import this_process
from actorkit._util.loops import check_loop
from actorkit.actor.actor import Actor
from actorkit.actor.ref import ActorRef
from actorkit.actor.runtime import ActorRuntime
from actorkit.call_context import detached
from actorkit.cluster.member import Member
from actorkit.clustering import Clustering
from actorkit.config import SystemSettings
from actorkit.errors import ConfigurationError, DeclarationError, JournalFailed
from actorkit.ids import NodeId, PersistenceId
from actorkit.journal.protocols import Append, Appended, InboxStore, ShardStatus, Store
from actorkit.journal.standby import StandbyStore, StandbyWatch
from actorkit.journal.urls import journal_from_url
from actorkit.journal.writer import GroupCommit
from actorkit.operations.draining import drained
from actorkit.operations.port import OperationsPort
from actorkit.outbox.inbox import Inbox
from actorkit.outbox.relay import Relay
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.commands import Addressed, EntityReference
from actorkit.persistence.declaration import EntityType, entity_type_of
from actorkit.persistence.history import Past, read_past
from actorkit.persistence.known_forms import KnownForms, read_forms
from actorkit.persistence.published import Published
from actorkit.persistence.services import Counters, EntityServices
from actorkit.persistence.snapshot_writer import SnapshotWriter
from actorkit.persistence.state import State
from actorkit.readmodel.read_model import ReadModel
from actorkit.readmodel.view import View
from actorkit.remoting.tls import TlsContexts
from actorkit.remoting.transport import Transport
from actorkit.sharding.region import Region, declared_types
from actorkit.sharding.shard import Shard
from actorkit.workflow.declaration import Workflow
from actorkit.workflow.dependencies import Override, overrides_by_dependency
from actorkit.workflow.ends import Ends
from actorkit.workflow.listening import Listening
from actorkit.workflow.listing import RunListing
from actorkit.workflow.runner import Runner

__all__ = ["ActorSystem", "run"]

A = TypeVar("A", bound="PersistentActor[Any, Any]")
M = TypeVar("M")
R = TypeVar("R")
S = TypeVar("S", bound=State)
T = TypeVar("T")

_log = structlog.get_logger("actorkit.node")
_EXIT_STATUS_AFTER_FAILED_SYNC = 70
_NOT_STARTED = "it has not been started"
_FORKED = (
    "this ActorSystem was started before the process forked, and only the parent can use it: start it after the fork, "
    "for example in the application's lifespan"
)
_NEWER_SHOWN = 20
_NEWER = "a newer program has stored events that this one cannot use: entities that have some are unavailable here"
_GC_YOUNG_OBJECTS, _GC_MIDDLE_ROUNDS, _GC_OLD_ROUNDS = 20_000, 50, 100


def exit_process(error: JournalFailed) -> None:
    """Ends the process at once: after a failed sync, nothing that it knows about the store can be trusted.

    Nothing is flushed or released on the way out, since that would be done with what may not be true.
    """
    _log.critical("node.journal_failed", why=str(error), action="the process ends now; start it again")
    logs.drain()
    os._exit(_EXIT_STATUS_AFTER_FAILED_SYNC)


def _identity(name: str | None, incarnation: bytes) -> NodeId:
    # Of two living nodes of one name only one may own anything, and a machine may have several without a name.
    return NodeId(name or f"{socket.gethostname()}-{incarnation.hex()[:4]}", incarnation.hex())


class ActorSystem:
    """Actors and entities of one process, on one journal. All processes that have the same journal are one cluster.

    ::

        async with ActorSystem(journal="sqlite:///pools.db") as system:
            reservation = await system.get(Pool, "gpu-a100").reserve(3)

    ``journal`` is a URL (``sqlite:///relative.db``, ``postgresql://host/database``, ``memory://``) or a store.
    ``shards`` is fixed when the journal is created; give it again only to have it checked. ``entities`` are the classes
    whose published values are to be there from the start. ``on_fatal`` is called when the store failed in a way after
    which the process must not go on; it ends the process unless given otherwise.

    ``dependencies`` replaces dependencies of steps in this system, as in ``[http.override(client)]``.

    ``owns=False`` is for programs that only ask: a job, a web worker. ``listen`` is where the other nodes reach this
    one, ``host:port``: a free port of the address by which it reaches the store, unless given; ``advertise`` where they
    reach it if that is another address than it can listen on. Who knows the store knows its secret, and nobody else is
    let in; ``tls`` encrypts what they say to each other, too. ``labels`` are facts that others are to know of this
    node, such as its HTTP address, as they are when it starts.

    ``operations`` is where health, metrics, members, shards and entities are served over HTTP, as in
    ``127.0.0.1:9180``: by default what the environment variable ``ACTORKIT_OPERATIONS`` says, and nowhere where that is
    not set, or for an empty text. Where another process has the port, a free one is taken, which the others are told.
    """

    def __init__(
        self,
        journal: str | Store = "memory://",
        *,
        name: str | None = None,
        shards: int | None = None,
        entities: Sequence[type[PersistentActor[Any, Any]]] = (),
        dependencies: Sequence[Override] = (),
        owns: bool = True,
        listen: str | None = None,
        advertise: str | None = None,
        tls: TlsContexts | None = None,
        labels: dict[str, str] | None = None,
        operations: str | None = None,
        settings: SystemSettings = SystemSettings(),  # noqa: B008 - frozen
        clock: Clock | None = None,
        randomness: Randomness | None = None,
        transport: Transport | None = None,
        on_fatal: Callable[[JournalFailed], None] = exit_process,
    ) -> None:
        self._clock = clock or SystemClock()
        self._randomness = randomness or SystemRandomness()
        self.store: Store = journal_from_url(journal) if isinstance(journal, str) else journal
        self._wanted_shards = shards
        self._entities = tuple(dict.fromkeys(entities))
        self.settings = settings
        self._overrides = overrides_by_dependency(dependencies)
        self._owns = owns
        self._listen = listen
        self._advertise = advertise
        self._tls = tls
        self._labels = {} if labels is None else labels
        self._operations = os.environ.get("ACTORKIT_OPERATIONS", "") if operations is None else operations
        self._transport = transport
        self._on_fatal = on_fatal
        self._name = name
        self._process = this_process()
        self.node = _identity(name, self._randomness.token(8))
        self.counters = Counters()
        self.standby = StandbyWatch()
        """Whether the journal requires a standby, and has one; for experts."""
        self._read_only = isinstance(self.store, StandbyStore) and self.store.read_only
        self._forms = KnownForms()
        self._stage = _NOT_STARTED
        self._leaving = False
        self._has_served = False
        """True once this node has served its share of the shards."""
        self._open = AsyncExitStack()
        """The resources that are to be closed, in the opposite order of opening."""
        self._failed: JournalFailed | None = None
        self.loop: asyncio.AbstractEventLoop
        """The event loop on which it was started. From other threads, calls go there by
        ``asyncio.run_coroutine_threadsafe(pool.reserve(3), system.loop)``."""
        self.runtime: ActorRuntime
        self.writer: GroupCommit
        self.region: Region
        self.snapshots: SnapshotWriter
        self.read_model: ReadModel
        self.courier: Relay
        self._inbox: Inbox | None = None
        self.runner: Runner
        """The workflows that run here; for experts."""
        self._ends: Ends
        self.clustering: Clustering
        """The node's part in the cluster; for experts."""

    # ----------------------------------------------------------------------------------------------------- life cycle

    async def start(self) -> None:
        """Opens the journal and takes calls.

        Raises ``JournalError`` where the journal cannot be opened, ``EventMismatch`` where the classes of this program
        do not fit the events in it, and ``ConfigurationError`` where the system runs already, or cannot listen where it
        should.

        If it raises, everything is closed again. After ``stop`` it may be started again, as another incarnation. Where
        nobody has configured structlog, its lines go to stderr from now on, without the values of local variables.
        """
        if not structlog.is_configured():
            logs.configure()
        self._check_not_forked()
        if not self._stage:
            raise ConfigurationError("this ActorSystem has been started already")
        self.loop = asyncio.get_running_loop()
        if self._process is not this_process():
            # Made before a fork. The siblings have the same identity, and perhaps the same seed.
            self._process, self.node = this_process(), _identity(self._name, os.urandom(8))
        elif self._stage != _NOT_STARTED:
            # Nobody may take it for the one that has left.
            self.node = NodeId(self.node.name, self._randomness.token(8).hex())
        self._leaving = self._has_served = False
        async with AsyncExitStack() as opened:
            with detached():
                await self._start(opened)
            self._open = opened.pop_all()

    async def _start(self, opened: AsyncExitStack) -> None:
        forms = self._forms = await self._open_store(opened)
        if self._read_only:
            self._stage = ""
            return
        await self.standby.start(self.store)
        opened.push_async_callback(self.standby.close)
        persistence = self.settings.persistence
        self.read_model = ReadModel(
            self.store,
            page_events=persistence.recovery_page_events,
            settings=self.settings.readmodel,
            clock=self._clock,
            randomness=self._randomness,
            fatal=self._fail,
        )
        clustering = self.clustering = Clustering(
            node=self.node,
            store=self.store,
            settings=self.settings,
            clock=self._clock,
            randomness=self._randomness,
            listen=self._listen,
            advertise=self._advertise,
            tls=self._tls,
            transport=self._transport,
        )
        labels, port = self._labels, None
        if self._operations:
            port = OperationsPort(self)
            opened.push_async_callback(port.close)
            with _listening(self._operations, "operations"):
                labels = {**labels, "operations": await port.open(self._operations)}
        with _listening(clustering.remoting.listens, "other nodes"):
            await clustering.listen(owns=self._owns, labels=labels, fatal=self._fail)
        opened.push_async_callback(clustering.remoting.stop)
        self.runtime = ActorRuntime(
            clock=self._clock, randomness=self._randomness, settings=self.settings.actors, name=self.node.name
        )
        opened.push_async_callback(self.runtime.shutdown, self.settings.sharding.drain_timeout_s)
        self.writer = GroupCommit(self.store, settings=self.settings.writer)
        opened.push_async_callback(self.writer.close)
        self.snapshots = SnapshotWriter(
            self.store,
            keep=persistence.snapshots_keep,
            waiting_max=persistence.snapshots_max_waiting,
            fatal=self._fail,
        )
        opened.push_async_callback(self.snapshots.close)
        self._start_region(forms)
        for cls in self._entities:
            self.region.register(cls)
        for cls in self._published():
            self.read_model.add(self.region.register(cls))
        clustering.start(self.region, self.read_model)
        opened.push_async_callback(self._stop_region)
        self.courier.start()
        opened.callback(self.courier.close)
        self.runner.start()
        opened.push_async_callback(self.runner.close)
        self._start_inbox()
        self._stage = ""
        if port is not None:
            port.node_is_started = True

    def _published(self) -> list[type[Any]]:
        """The classes whose published values are there from the start."""
        types = declared_types(self._entities).values()
        return [declared.cls for declared in types if declared is not None and declared.published]

    def _start_region(self, forms: KnownForms) -> None:
        region = self.region = Region(
            self.node,
            self.settings.sharding,
            taken_over=self.read_model.taken_over,
            served=self._served,
            evicted=lambda shard: self.runner.evicted(shard),
        )
        self.courier = Relay(region, self.store, self.writer, clock=self._clock, settings=self.settings.sharding)
        remoting = self.clustering.remoting
        listening = Listening(region, self.store, remoting)
        self._ends = Ends(region, remoting, listening)
        self.runner = Runner(
            region,
            self.store,
            self._ends,
            listening,
            clock=self._clock,
            settings=self.settings.workflows,
            overrides=self._overrides,
        )
        region.start(
            EntityServices(
                loop=asyncio.get_running_loop(),
                clock=self._clock,
                randomness=self._randomness,
                store=self.store,
                writer=self.writer,
                settings=self.settings.persistence,
                drives=self.region.drives,
                begin_task=self.region.begin_task,
                snapshots=self.snapshots,
                publish=self.read_model.publish,
                decided=self._decided,
                check_lane=self.courier.check_lane,
                fatal=self._fail,
                counters=self.counters,
                live_run=self.runner.live_run,
                forms=forms,
            ),
            self.clustering.cluster,
            remoting,
            self.read_model.unread,
        )

    def _served(self, shard: Shard) -> None:
        """Has courier, runner and inbox look for work that others have left in a shard that is now served here."""
        self.courier.served(shard)
        self.runner.served(shard)
        if self._inbox is not None:
            self._inbox.look()

    def _decided(self, append: Append, result: Appended) -> None:
        """Passes a stored append on: its messages and reminders to the courier, its run to the runner."""
        if append.sends or append.reminders:
            self.courier.decided(append, result)
        if append.run is not None:
            self.runner.decided(append)

    def _start_inbox(self) -> None:
        """Takes in what other programs post, where the store lets them."""
        if isinstance(self.store, InboxStore):
            self._inbox = Inbox(
                self.region, self.store, self.courier, clock=self._clock, settings=self.settings.sharding
            )
            self._inbox.start()

    async def _open_store(self, opened: AsyncExitStack) -> KnownForms:
        """Opens the store, and checks the classes of this program against the events in it."""
        await self.store.open(self._wanted_shards)
        opened.push_async_callback(self.store.close)
        declared, owns = declared_types(self._entities), self._owns and not self._read_only
        forms, newer = await read_forms(self.store, declared, owns=owns, read_only=self._read_only)
        if newer:
            _log.warning("node.newer_events", problems=newer[:_NEWER_SHOWN], count=len(newer), hint=_NEWER)
        return forms

    async def _stop_region(self) -> None:
        await self.clustering.leave()
        await self.region.stop()
        await self.read_model.stop()
        await self.clustering.cluster.stop()

    async def stop(self) -> None:
        """Lets calls in progress end, within bounds, gives everything up in order and closes the journal."""
        if self._stage:
            return
        self._check_here(reads=True)
        self._stage = "it is stopping"
        await self._open.aclose()
        self._stage = "it has stopped"

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def served(self) -> None:
        """Returns when this node is a member and serves its share of the shards. Calls need not wait for that."""
        self._check_here()
        await self.clustering.cluster.joined()
        await self.region.leases.served()

    async def leave(self, *, after_s: float = 0.0) -> None:
        """Hands all shards over to the other nodes, and goes on sending calls to them; what comes next is ``stop``.

        From now on the node is not ``ready``; it begins ``after_s`` later, when balancers have seen that. Returns when
        nothing is owned here any more, or nobody is there to take it; at the latest after
        ``ShardingSettings.drain_timeout_s``.
        """
        self._check_here()
        self._leaving = True
        await asyncio.sleep(after_s)
        await self.clustering.leave()

    @property
    def members(self) -> tuple[Member, ...]:
        """The nodes of the cluster, as this one sees it, by name. Raises ``ConfigurationError`` before the start."""
        self._check_started()
        return self.clustering.cluster.members

    def follow_members(self) -> AsyncIterator[tuple[Member, ...]]:
        """Yields the members now, and again whenever they have changed, until the system has stopped.

        A reader that takes its time misses what was in between, and reads the newest. Raises ``ConfigurationError``
        before the start.
        """
        self._check_here()
        return self.clustering.cluster.follow()

    @property
    def ready(self) -> str | None:
        """``None`` if this node is a full member, and its read model has caught up; else why not.

        What it can do it does also before and after.
        """
        if self._failed is not None:
            return f"the journal has failed: {self._failed}"
        if self._stage:
            return self._stage
        if self._process is not this_process():
            return _FORKED
        if self._leaving:
            return "it is leaving"
        if self._read_only:
            return None
        if self.standby.state.problem:
            return self.standby.state.problem
        cluster = self.clustering.cluster
        if waits_for := cluster.joining_state:
            return f"it is joining the cluster: {cluster.store_failure or waits_for}"
        if not cluster.valid():
            return ": ".join(filter(None, ["its journal does not answer, or takes nothing", cluster.store_failure]))
        if not self._has_served:
            if self.region.leases.waits_for_shards:
                return "it waits for its shards"
            self._has_served = True
        return self.read_model.not_ready

    @property
    def read_model_age_s(self) -> float:
        """The longest time for which other nodes may have committed something that the read model does not show.

        Infinite before it has been read; 0 while nobody else is there, since entities of this process publish what they
        commit.
        """
        return self.read_model.oldest_s

    def _fail(self, error: JournalFailed) -> None:
        if self._failed is None:
            self._failed = error
            self._on_fatal(error)

    # ------------------------------------------------------------------------------------------------------- entities

    @overload
    def get(self, cls: type[A], id: str) -> A: ...
    @overload
    def get(self, cls: Addressed[T], id: str) -> T: ...
    def get(self, cls: Any, id: str) -> Any:
        """A reference to one entity, typed as its class, with the class's commands and queries only; or to one run of a
        workflow.

        Every id exists: the first call brings the entity into memory. Ids have 1 to 256 characters.
        """
        if not isinstance(cls, type):
            self._check_started()
            return cls.reference(self._ends, id)
        entity_type = self._registered(cls)
        return EntityReference(self.region, PersistenceId.checked(entity_type.name, id), entity_type.handlers)

    def runs(
        self,
        workflow: Workflow[..., Any],
        *,
        phase: str | Iterable[str] | None = None,
        step: str | None = None,
        started_before: datetime | None = None,
    ) -> RunListing:
        """The runs of a workflow, as in ``async for run in system.runs(order, phase="waiting")``, or by ``page``.

        It reads the journal's table of runs and activates none of them. Raises ``ValueError`` for an unknown phase.
        """
        self._check_here()
        if not isinstance(workflow, Workflow):
            raise TypeError(f"{workflow!r} is not a workflow: pass a function marked with @workflow")
        return RunListing(self.store, workflow.name, phase=phase, step=step, started_before=started_before)

    async def state_at(
        self,
        cls: type[PersistentActor[S, Any]],
        id: str,
        *,
        version: int | None = None,
        time_us: int | None = None,
    ) -> Past[S]:
        """The state of an entity after event ``version``, or after its last event not later than ``time_us``.

        Reads the journal and does not disturb the live entity. Give exactly one of the two (``ValueError``). Raises
        ``VersionNotReached`` for a version that does not exist yet.
        """
        if (version is None) == (time_us is None) or (version is not None and version < 0):
            raise ValueError("give either a version of at least 0, or a time in microseconds since 1970 UTC")
        self._check_here(reads=True)
        if self._read_only:
            self._forms.admit(entity_type := entity_type_of(cls))
        else:
            entity_type = self._registered(cls)
        past, _ = await read_past(
            self.store,
            entity_type,
            str(PersistenceId.checked(entity_type.name, id)),
            page_events=self.settings.persistence.recovery_page_events,
            version=version,
            time_us=time_us,
        )
        return cast("Past[S]", past)

    def view(self, published: Published[Any, R]) -> View[R]:
        """The read model of one published method, as in ``system.view(Pool.availability)``.

        It is there from the start; ``ready`` says when all that the journal has is in it. Raises ``ConfigurationError``
        for a class that was defined later, or of whose name there are several, unless it is among ``entities``.
        """
        if not isinstance(published, Published):
            raise DeclarationError(f"{published!r} publishes nothing: a view is of a method marked with @published")
        if published.owner is None:
            raise DeclarationError(f"{published.name} is not a method of a persistent actor")
        entity_type = self._registered(published.owner)
        return self.read_model.view(entity_type, published)

    async def shards(self) -> list[ShardStatus]:
        """Returns the owner of each shard, its epoch, and the position of its newest record."""
        self._check_here(reads=True)
        return await self.store.status()

    def _check_here(self, *, reads: bool = False) -> None:
        """Raises ``ConfigurationError`` before the start, and ``RuntimeError`` on another event loop than its own."""
        self._check_started(reads=reads)
        check_loop(self.loop, "this ActorSystem")

    def _check_not_forked(self) -> None:
        if not self._stage and self._process is not this_process():
            raise ConfigurationError(_FORKED)

    def _check_started(self, *, reads: bool = False) -> None:
        """``reads``: the caller only reads the journal, which a read-only system allows."""
        self._check_not_forked()
        if self._read_only and not reads:
            raise ConfigurationError(
                "this ActorSystem has read_only=true in its journal URL, so it offers only state_at() and shards(): "
                "use the primary's URL for everything else"
            )
        if self._stage == _NOT_STARTED:
            raise ConfigurationError("this ActorSystem has not been started: use it in `async with`, or await start()")

    def entity_type(self, name: str) -> EntityType | None:
        """The declaration of an entity type by its name; ``None``: there is none here. For experts."""
        return declared_types(self._entities).get(name)

    def _registered(self, cls: type[Any]) -> EntityType:
        self._check_started()
        return self.region.register(cls)

    # --------------------------------------------------------------------------------------------------------- actors

    def spawn(
        self, factory: Callable[[], Actor[M]], name: str | None = None, *, mailbox: int | None = None
    ) -> ActorRef[M]:
        """Starts a plain actor at the top of the tree: no journal, no sharding, gone with the process."""
        self._check_started()
        return self.runtime.spawn(factory, name, mailbox=mailbox)


@contextmanager
def _listening(address: str, purpose: str) -> Generator[None]:
    """Raises an ``OSError`` as a ``ConfigurationError`` that names the address."""
    try:
        yield
    except OSError as error:
        why = os.strerror(error.errno) if error.errno else str(error)
        raise ConfigurationError(f"{address} cannot be listened on for {purpose}: {why}") from error


def run(main: Coroutine[Any, Any, R]) -> R:
    """``asyncio.run`` as a server process wants it: it ends in order at SIGTERM and Ctrl-C, without a traceback.

    ``main`` is cancelled then, so that an ``async with ActorSystem(...)`` in it is left: its shards go to other nodes,
    and the process ends with 128 and the signal's number, or with 0 after ``actorkit drain``. A second signal ends it
    at once.

    It runs on uvloop where the platform has it, and with fewer collections. A busy system makes many short-lived
    objects; Python's defaults look for garbage among them every 700 allocations, which takes a sixth of the time. What
    exists before ``main`` runs (modules, classes) is not looked at any more.
    """
    gc.freeze()
    gc.set_threshold(_GC_YOUNG_OBJECTS, _GC_MIDDLE_ROUNDS, _GC_OLD_ROUNDS)
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(_until_signal(main))


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop] | None:
    try:
        import uvloop
    except ImportError:
        return None
    return uvloop.new_event_loop


async def _until_signal(main: Coroutine[Any, Any, R]) -> R:
    loop = asyncio.get_running_loop()
    task = loop.create_task(main)
    received: list[int] = []

    def on_signal(number: int) -> None:
        if received:
            os._exit(128 + number)
        received.append(number)
        task.cancel()

    for number in (signal.SIGINT, signal.SIGTERM):
        # Not on Windows, nor in another thread than the first: there it is as with ``asyncio.run``.
        with suppress(NotImplementedError, RuntimeError, ValueError):
            loop.add_signal_handler(number, on_signal, number)
    try:
        return await task
    except asyncio.CancelledError:
        if received:
            raise SystemExit(0 if drained.is_set() else 128 + received[0]) from None
        raise
