"""`ActorSystem` and `run`. This module is the only place that wires the other packages together."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack, contextmanager, suppress
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, cast, overload

import structlog

from actorkit import logs
from actorkit._compat.cluster import ClusterEvent, ClusterNode, EventStream, EventStreams
from actorkit._compat.singletons import INSTEAD_OF_SINGLETONS, SINGLETON_ID, start_singleton, started_handler
from actorkit._compat.system import Message, ask, systems
from actorkit._util.clock import Clock, Randomness, SystemClock, SystemRandomness
from actorkit._util.deprecation import RemovedAttribute, deprecated, warn_deprecated
from actorkit._util.forks import this_process
from actorkit._util.gc_tuning import tune_gc
from actorkit._util.loops import check_loop
from actorkit.actor.actor import Actor
from actorkit.actor.ref import ActorRef
from actorkit.actor.runtime import ActorRuntime
from actorkit.built_in import BUILT_IN_TYPES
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
from actorkit.operations.activity import ActivityRecorder
from actorkit.operations.draining import drained
from actorkit.operations.guard import Access, checked_access
from actorkit.operations.port import Handler, OperationsPort
from actorkit.outbox.inbox import Inbox
from actorkit.outbox.relay import Relay
from actorkit.persistence.actor import PersistentActor
from actorkit.persistence.commands import Addressed, EntityReference
from actorkit.persistence.declaration import EntityType, entity_type_of
from actorkit.persistence.events import Event
from actorkit.persistence.features import JournalFeatures
from actorkit.persistence.history import Past, read_past
from actorkit.persistence.known_schemas import KnownSchemas, read_forms
from actorkit.persistence.published import Published
from actorkit.persistence.services import Counters, EntityServices
from actorkit.persistence.snapshot_writer import SnapshotWriter
from actorkit.persistence.state import State
from actorkit.readmodel.read_model import ReadModel
from actorkit.readmodel.view import View
from actorkit.remoting.tls import TlsContexts
from actorkit.remoting.transport import Transport
from actorkit.sharding.event_envelope import EventEnvelope
from actorkit.sharding.following import Following
from actorkit.sharding.region import Region, declared_types
from actorkit.sharding.shard import Shard
from actorkit.workflow.declaration import Workflow
from actorkit.workflow.dependencies import Override, overrides_by_dependency
from actorkit.workflow.host import RunHost
from actorkit.workflow.listing import RunListing
from actorkit.workflow.retention import Retention

if TYPE_CHECKING:
    from actorkit.schedules.cron import SchedulePlan
    from actorkit.schedules.declared import Declarations

__all__ = ["ActorSystem", "run"]

A = TypeVar("A", bound="PersistentActor[Any, Any]")
E = TypeVar("E", bound=Event)
M = TypeVar("M")
R = TypeVar("R")
S = TypeVar("S", bound=State)
T = TypeVar("T")

_log = structlog.get_logger("actorkit.node")
_EXIT_STATUS_AFTER_FAILED_SYNC = 70
_NOT_STARTED = "it has not been started"
_FORKED = (
    "This ActorSystem was started before the process forked, so only the parent can use it. Start it after the fork, "
    "for example in the application's lifespan."
)
_NEWER_SHOWN = 20
_NEWER = (
    "A newer program has stored events that this one cannot read. Entities with such events are unavailable on this "
    "node until it is upgraded."
)


def exit_process(error: JournalFailed) -> None:
    """Ends the process at once: after a failed sync, nothing that it knows about the store can be trusted.

    Nothing is flushed or released on the way out, since that would be done with what may not be true.
    """
    _log.critical("node.journal_failed", why=str(error), action="The process exits now. Restart it.")
    logs.drain()
    os._exit(_EXIT_STATUS_AFTER_FAILED_SYNC)


def _declarations(schedules: Mapping[str, SchedulePlan]) -> Declarations:
    from actorkit.schedules.declared import Declarations

    return Declarations(schedules)


def _label_text(value: object) -> str:
    """Other nodes cannot decode a member whose label is a number, so they would never see it."""
    return value if isinstance(value, str) else str(value)


def _identity(name: str | None, incarnation: bytes) -> NodeId:
    # Of two living nodes of one name only one may own anything, and a machine may have several without a name.
    return NodeId(name or f"{socket.gethostname()}-{incarnation.hex()[:4]}", incarnation.hex())


class ActorSystem:
    """One node: the entities, workflows and plain actors of this process.

    All processes that use the same journal form one cluster::

        async with ActorSystem(journal="sqlite:///pools.db") as system:
            reservation = await system.get(Pool, "gpu-a100").reserve(3)

    Nodes authenticate each other with a secret that is stored in the journal.

    Args:
        journal: A URL (`sqlite:///relative.db`, `postgresql://host/database`, `memory://`) or a store object.
        name: The node's name, which no other running node may have. Defaults to the host name with a random suffix.
        shards: The number of shards of a new journal, 256 by default. It cannot be changed later. For an existing
            journal it is only checked.
        entities: Entity classes whose published values must be available from the start. Needed only for a class that
            is defined after the start, or that shares its name with another.
        dependencies: Overrides for the dependencies of steps in this system, such as `[http.override(client)]`.
        schedules: The program's schedules by name, such as `{"nightly": Cron("30 2 * * *").runs(report)}`. A schedule
            runs while a node declares it, and changes once the nodes that declare it agree. `{}` removes the schedules
            that no other node declares; `None` leaves them alone.
        owns: Pass `False` for a member that makes calls and keeps the read model, but owns no shards.
        client: Pass `True` for a lighter member, such as a web worker. It owns no shards, keeps no read model, and
            does not connect to other clients.
        listen: The `host:port` on which to listen for other nodes. Defaults to a free port on the address through which
            this machine reaches the journal.
        advertise: The `host:port` that other nodes use to reach this one, if it differs from `listen`.
        tls: TLS contexts that encrypt the traffic between nodes. See `actorkit.remoting.mutual_tls`.
        labels: Facts about this node that other nodes see in `Member`, such as its HTTP address. They are read when the
            system starts.
        operations: The `host:port` of the HTTP server for health checks, metrics and inspection, such as
            `127.0.0.1:9180`. Defaults to the environment variable `ACTORKIT_OPERATIONS`. If that is unset, or the value
            is empty, there is no server. If the port is taken, a free one is used and advertised.
        operations_access: Who may view the operations port without the journal's token: `"local"` for clients on this
            machine, or `"token"` for nobody. Use `"token"` behind a proxy or a service mesh. Defaults to the
            environment variable `ACTORKIT_OPERATIONS_ACCESS`, and else to `"local"`.
        console: Whether the operations port serves the web console at `/console`: `"on"`, `"read-only"` or `"off"`.
            Defaults to the environment variable `ACTORKIT_CONSOLE`, and else to `"on"`.
        settings: Limits and timeouts.
        clock: Replaces the system clock, for tests.
        randomness: Replaces the random source, for tests.
        transport: Replaces the network transport between nodes.
        on_fatal: Called when the store has failed in a way that the process must not survive. The default exits the
            process with status 70.
        singletons: Deprecated since 0.2.0. Use an entity with a fixed id whose command sets its own reminder.
        cluster: Deprecated since 0.2.0. Pass `listen`, `advertise`, `tls`, `labels` and `owns`.
        on_downed: Deprecated since 0.2.0, and never called.

    Raises:
        ConfigurationError: The journal URL or a schedule is invalid.
    """

    def __init__(
        self,
        journal: str | Store = "memory://",
        *,
        name: str | None = None,
        shards: int | None = None,
        entities: Sequence[type[PersistentActor[Any, Any]]] = (),
        dependencies: Sequence[Override] = (),
        schedules: Mapping[str, SchedulePlan] | None = None,
        owns: bool = True,
        client: bool = False,
        listen: str | None = None,
        advertise: str | None = None,
        tls: TlsContexts | None = None,
        labels: dict[str, str] | None = None,
        operations: str | None = None,
        operations_access: Literal["local", "token"] | None = None,
        console: Literal["on", "read-only", "off"] | None = None,
        settings: SystemSettings = SystemSettings(),  # noqa: B008 - frozen
        clock: Clock | None = None,
        randomness: Randomness | None = None,
        transport: Transport | None = None,
        on_fatal: Callable[[JournalFailed], None] = exit_process,
        singletons: Sequence[type[Any]] = (),
        cluster: ClusterNode | None = None,
        on_downed: Callable[[str], None] | None = None,
    ) -> None:
        if cluster is not None:
            advice = "nodes find each other through the journal; pass listen=, advertise=, tls=, labels= and owns="
            warn_deprecated("ActorSystem(cluster=...)", since="0.2.0", advice=advice)
            listen, advertise, tls = listen or cluster.remoting, advertise or cluster.advertise, tls or cluster.tls
            labels, owns = cluster.all_labels if labels is None else labels, owns and cluster.weight > 0
        if on_downed is not None:
            advice = "it is never called, because an excluded node joins again"
            warn_deprecated("ActorSystem(on_downed=...)", since="0.2.0", advice=advice)
        if singletons:
            warn_deprecated("ActorSystem(singletons=...)", since="0.2.0", advice=INSTEAD_OF_SINGLETONS)
            for cls in singletons:
                started_handler(cls)
        systems.add(self)
        self._singletons = tuple(dict.fromkeys(singletons))
        self._event_streams: EventStreams | None = None
        self._clock = clock or SystemClock()
        self._randomness = randomness or SystemRandomness()
        self.store: Store = journal_from_url(journal) if isinstance(journal, str) else journal
        self._wanted_shards = shards
        self._entities = tuple(dict.fromkeys((*entities, *singletons)))
        self.settings = settings
        self._overrides = overrides_by_dependency(dependencies)
        self._schedules = None if schedules is None else _declarations(schedules)
        self._owns = owns and not client
        self._client = client
        self._listen = listen
        self._advertise = advertise
        self._tls = tls
        self._labels = {} if labels is None else labels
        self._operations = os.environ.get("ACTORKIT_OPERATIONS", "") if operations is None else operations
        self._access: Access = checked_access(
            operations_access or os.environ.get("ACTORKIT_OPERATIONS_ACCESS") or "local"
        )
        self._console = console or os.environ.get("ACTORKIT_CONSOLE") or "on"
        if self._console not in ("on", "read-only", "off"):
            raise ConfigurationError(
                f"console= or ACTORKIT_CONSOLE is {self._console!r}. Use 'on', 'read-only' or 'off'."
            )
        self.console_url = ""
        """The address of this node's web console once it has started; empty if it serves none."""
        self.projection_engines: list[Any] = []
        """The SQLAlchemy engines of the `Projections` that are open on this node. For advanced use."""
        self._transport = transport
        self._on_fatal = on_fatal
        self._name = name
        self._process = this_process()
        self.node = _identity(name, self._randomness.token(8))
        self.counters = Counters()
        self.standby = StandbyWatch()
        """Tracks whether the journal requires a synchronous standby and has one. For advanced use."""
        self._read_only = isinstance(self.store, StandbyStore) and self.store.read_only
        self._forms = KnownSchemas()
        self._stage = _NOT_STARTED
        self._leaving = False
        self._has_served = False
        """True once this node has served its share of the shards."""
        self._open = AsyncExitStack()
        """The resources that are to be closed, in the opposite order of opening."""
        self._failed: JournalFailed | None = None
        self.loop: asyncio.AbstractEventLoop
        """The event loop on which the system was started. To call from another thread, use
        `asyncio.run_coroutine_threadsafe(pool.reserve(3), system.loop)`.
        """
        self.started_s: float
        """The loop's time at which the system was last started. For advanced use."""
        self.runtime: ActorRuntime
        self.writer: GroupCommit
        self.region: Region
        self.snapshots: SnapshotWriter
        self.read_model: ReadModel
        self.relay: Relay
        self._inbox: Inbox | None = None
        self.runner: RunHost
        """Executes workflow runs on this node. For advanced use."""
        self.retention: Retention
        """Removes the runs that `keep=` lets go. For advanced use.

        `await system.retention.sweep()` does so at once, in the shards that this node serves. Just after the start it
        serves none, so first await `system.served()`.
        """
        self._following: Following
        self.clustering: Clustering
        """This node's membership and connections. For advanced use."""

    # ----------------------------------------------------------------------------------------------------- life cycle

    async def start(self) -> None:
        """Opens the journal and starts accepting calls. `async with` calls this for you.

        If the start fails, everything is closed again. A stopped system can be started again, as a new incarnation of
        the node. If structlog is not configured yet, this sends its output to stderr, without the values of local
        variables.

        Raises:
            JournalError: The journal cannot be opened.
            EventMismatch: The classes of this program are incompatible with the stored events.
            ConfigurationError: The system is already running, or cannot listen on its address.
        """
        if not structlog.is_configured():
            logs.configure()
        self._check_not_forked()
        if not self._stage:
            raise ConfigurationError(
                "This ActorSystem has already been started. Call stop() before you start it again."
            )
        self.loop = asyncio.get_running_loop()
        self.started_s = self.loop.time()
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
        for cls in self._singletons:
            start_singleton(self.region, cls)

    async def _start(self, opened: AsyncExitStack) -> None:
        forms = self._forms = await self._open_store(opened)
        if self._read_only:
            self._stage = ""
            return
        if not self._client:
            await self.standby.start(self.store)
            opened.push_async_callback(self.standby.close)
        features = JournalFeatures(self.store, self.loop.time)
        await features.load()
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
        labels, port = {_label_text(name): _label_text(value) for name, value in self._labels.items()}, None
        if self._schedules is not None:
            labels = {**labels, **self._schedules.labels}
        if self._operations:
            port = OperationsPort(self, None if self._console == "off" else self._make_console, self._access)
            opened.push_async_callback(port.close)
            with _listening(self._operations, "operations"):
                labels = {**labels, "operations": await port.open(self._operations)}
            if self._console != "off":
                self.console_url = f"http://{labels['operations']}/console"
        with _listening(clustering.remoting.listens, "other nodes"):
            await clustering.listen(owns=self._owns, client=self._client, labels=labels, fatal=self._fail)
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
        services = self._start_region(forms, features)
        for cls in self._entities:
            self.region.register(cls)
        for cls in () if self._client else self._published():
            self.read_model.add(self.region.register(cls))
        clustering.start(self.region, self.read_model)
        opened.push_async_callback(self._stop_region)
        self._following = Following(self.region, self.store, clustering.remoting, self.settings.sharding)
        self.writer.on_landed = self._following.stored
        opened.push_async_callback(self._following.close)
        self.relay.start()
        opened.callback(self.relay.close)
        self.runner.start()
        opened.push_async_callback(self.runner.close)
        # Shards without running steps move while the runner waits for the others.
        opened.callback(clustering.cluster.leave)
        self._start_retention(services)
        opened.push_async_callback(self.retention.close)
        self._start_inbox()
        if self._schedules is not None:
            self.region.begin_task(self._schedules.apply(clustering.cluster, self.get), "actorkit.schedules")
        self._stage = ""
        if port is not None:
            port.node_started()

    def _make_console(self, activity: ActivityRecorder) -> Handler:
        from actorkit.console.embedded import console_of

        return console_of(self, activity, read_only=self._console == "read-only").handle

    def _types_at_start(self) -> list[EntityType]:
        """The entity types whose published values and workflow versions are shared from the start."""
        return [declared for declared in declared_types(self._entities).values() if declared is not None]

    def _published(self) -> list[type[Any]]:
        return [declared.cls for declared in self._types_at_start() if declared.published]

    def _start_region(self, forms: KnownSchemas, features: JournalFeatures) -> EntityServices:
        region = self.region = Region(
            self.node,
            self.clustering.cluster,
            self.clustering.remoting,
            store=self.store,
            writer=self.writer,
            snapshots=self.snapshots,
            views=self.read_model,
            schemas=forms,
            features=features,
            counters=self.counters,
            clock=self._clock,
            randomness=self._randomness,
            settings=self.settings.sharding,
            persistence=self.settings.persistence,
            built_in=BUILT_IN_TYPES,
            fatal=self._fail,
            system=self,
        )
        self.relay = Relay(region, self.store, self.writer, clock=self._clock, settings=self.settings.sharding)
        region.subscribe(served=self.relay.served, committed=self._decided, check_channel=self.relay.check_channel)
        self.runner = RunHost(
            region,
            self.clustering.cluster,
            self.clustering.remoting,
            self._types_at_start(),
            settings=self.settings.workflows,
            overrides=self._overrides,
        )
        region.subscribe(served=self._served)
        region.start()
        return region.services

    def _start_retention(self, services: EntityServices) -> None:
        """Sweeps the types with ``keep`` that the journal has, and the others from their first use on."""
        self.retention = Retention(self.region, services)
        self.region.subscribe(registered=self.retention.add)
        for name, declared in declared_types(self._entities).items():
            if declared is not None and (services.schemas.has_events(name) or declared.cls in self._entities):
                self.retention.add(declared)

    def _served(self, shard: Shard) -> None:
        """Have the inbox look for work in a shard that is now served here."""
        if self._inbox is not None:
            self._inbox.look()

    def _decided(self, append: Append, result: Appended) -> None:
        """Passes a stored append on to the relay, if it has messages or reminders."""
        if append.sends or append.reminders:
            self.relay.decided(append, result)

    def _start_inbox(self) -> None:
        """Takes in what other programs post, where the store lets them."""
        if isinstance(self.store, InboxStore) and not self._client:
            self._inbox = Inbox(self.region, self.store, self.relay, clock=self._clock, settings=self.settings.sharding)
            self._inbox.start()

    async def _open_store(self, opened: AsyncExitStack) -> KnownSchemas:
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
        """Stops the node. `async with` calls this for you.

        Waits up to `WorkflowSettings.stop_timeout_s` for running steps and stores their results. Then waits up to
        `ShardingSettings.drain_timeout_s` for calls in progress, releases the shards and closes the journal.
        """
        if self._stage:
            return
        self._check_here(reads=True)
        self._stage = "it is stopping"
        await self._open.aclose()
        self._stage = "it has stopped"
        if self._event_streams is not None:
            self._event_streams.end()
            self._event_streams = None

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.stop()

    async def served(self) -> None:
        """Waits until this node is a cluster member and serves its share of the shards. Calls work before that too."""
        self._check_here()
        await self.clustering.cluster.joined()
        await self.region.leases.served()

    async def leave(self, *, after_s: float = 0.0) -> None:
        """Hands off all shards to the other nodes, in preparation for `stop`.

        The node stops being `ready` at once, and keeps forwarding calls. This method returns when the node owns no
        shards or no other node can take them. Running steps get `WorkflowSettings.stop_timeout_s` to finish, and the
        hand-off then takes at most `ShardingSettings.drain_timeout_s`.

        Args:
            after_s: Seconds to wait before the hand-off, so that load balancers notice that the node is not ready.
        """
        self._check_here()
        self._leaving = True
        await asyncio.sleep(after_s)
        await self.clustering.leave()

    @property
    def members(self) -> tuple[Member, ...]:
        """The nodes of the cluster as this node sees them, sorted by name.

        Raises:
            ConfigurationError: The system has not been started.
        """
        self._check_started()
        return self.clustering.cluster.members

    def follow_members(self) -> AsyncIterator[tuple[Member, ...]]:
        """Follows the cluster's membership until the system stops.

        Yields:
            The current members, and then the members after each change. A slow reader skips to the newest value.

        Raises:
            ConfigurationError: The system has not been started.
        """
        self._check_here()
        return self.clustering.cluster.follow()

    @property
    def ready(self) -> str | None:
        """`None` if this node is a full member and its read model has caught up; otherwise the reason why not.

        Use it for readiness checks. A node that is not ready still serves the calls that it can.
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
            return ": ".join(
                filter(None, ["its journal does not respond or does not accept writes", cluster.store_failure])
            )
        if not self._has_served:
            if self.region.leases.waits_for_shards:
                return "it is waiting for its shards"
            self._has_served = True
        return self.read_model.not_ready

    @property
    def read_model_age_s(self) -> float:
        """An upper bound, in seconds, on how far the read model is behind the commits of other nodes.

        It is infinite until the read model has loaded, and 0 while this is the only node.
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
        """Returns a reference to an entity or a workflow run. This does no I/O.

        An entity does not have to be created: the first call to an id activates it.

        Args:
            cls: An entity class, or a function marked with `@workflow`.
            id: The id of the entity or run, 1 to 256 characters.

        Returns:
            For an entity, a reference that is typed as the class and has its commands and queries. For a workflow, a
            `RunReference`.

        Raises:
            InvalidId: The id is empty, too long or not a string.
        """
        if not isinstance(cls, type):
            self._check_started()
            return cls.reference(self.runner.ends, id)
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
        """Lists the runs of a workflow: `async for run in system.runs(order, phase="waiting")`.

        The listing reads the journal and activates no run.

        Args:
            workflow: A function marked with `@workflow`.
            phase: Only runs in this phase, or in one of these phases.
            step: Only runs that are at this step, such as `Wallet.hold`.
            started_before: Only runs that started before this time.

        Returns:
            A listing to iterate over with `async for`, or to read in pages with its `page` method.

        Raises:
            TypeError: `workflow` is not a workflow.
            ValueError: A phase is unknown.
        """
        self._check_here()
        if not isinstance(workflow, Workflow):
            raise TypeError(f"{workflow!r} is not a workflow. Pass a function marked with @workflow.")
        return RunListing(self.store, workflow.name, phase=phase, step=step, started_before=started_before)

    async def state_at(
        self,
        cls: type[PersistentActor[S, Any]],
        id: str,
        *,
        version: int | None = None,
        time_us: int | None = None,
    ) -> Past[S]:
        """Returns a past state of an entity. This reads the journal and does not affect the live entity.

        Args:
            cls: The entity class.
            id: The entity's id.
            version: Return the state after the event with this number.
            time_us: Return the state after the last event at or before this time, in microseconds since 1970 UTC.

        Returns:
            The state, with the version and time of its last event.

        Raises:
            ValueError: Both or neither of `version` and `time_us` were given.
            VersionNotReached: The version does not exist yet.
            EventError: This program cannot read or apply one of the events.
            JournalError: The journal or its archive cannot be read.
        """
        if (version is None) == (time_us is None) or (version is not None and version < 0):
            raise ValueError(
                "state_at() needs exactly one of a version (0 or higher) and a time in microseconds since 1970 UTC."
            )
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

    def events(
        self, cls: type[PersistentActor[Any, E]], id: str, *, after: int = 0
    ) -> AsyncGenerator[EventEnvelope[E], None]:
        """Follows one entity: yields its stored events, then each new one as soon as it is committed.

        It works on any node, does not activate the entity, and continues through fail-overs and outages of the
        journal. The iteration ends when this system stops.

        Args:
            cls: The entity's class.
            id: The entity's id. The entity need not have events yet.
            after: The last version that the reader has seen. 0 starts with the first event.

        Raises:
            VersionNotReached: From the iteration, if the entity has not reached version `after`.
            EventError: From the iteration, if this program cannot read an event.
            Overloaded: From the iteration, if this node follows `ShardingSettings.followed_max_entities` already.
        """
        self._check_here()
        if not isinstance(after, int) or not 0 <= after < 2**63:
            raise ValueError(f"after is {after!r}, which is not a version. Pass a whole number, 0 or greater.")
        entity_type = self._registered(cls)
        return self._following.events(entity_type, str(PersistenceId.checked(entity_type.name, id)), after)

    def view(self, published: Published[Any, R]) -> View[R]:
        """Returns the read model of a published method: `system.view(Pool.availability)`.

        The view can be used at once. It is complete when the system is `ready`.

        Args:
            published: A method marked with `@published`, accessed through its class.

        Returns:
            The published values of all entities of the class, by entity id.

        Raises:
            DeclarationError: The argument is not a published method of an entity class.
            ConfigurationError: The class was defined after the start or shares its name with another, and is not in
                `entities`.
        """
        if not isinstance(published, Published):
            raise DeclarationError(f"{published!r} is not published. Pass a method marked with @published to view().")
        if published.owner is None:
            raise DeclarationError(
                f"{published.name} is not a method of a PersistentActor. Use @published only in an entity class."
            )
        if self._client:
            raise ConfigurationError(
                "A client keeps no read model. Use Client(url, read_model=True) or ActorSystem(url, owns=False)."
            )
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
                "This ActorSystem has read_only=true in its journal URL, so it offers only state_at() and shards(). "
                "Use the primary's URL for everything else."
            )
        if self._stage == _NOT_STARTED:
            raise ConfigurationError("This ActorSystem has not been started. Use it in `async with`, or await start().")

    def entity_type(self, name: str) -> EntityType | None:
        """Returns the declaration of the entity type with this `name`, or `None` if it is unknown. For advanced use."""
        return declared_types(self._entities).get(name)

    def _registered(self, cls: type[Any]) -> EntityType:
        self._check_started()
        return self.region.register(cls)

    # --------------------------------------------------------------------------------------------------------- actors

    def spawn(
        self, factory: Callable[[], Actor[M]], name: str | None = None, *, mailbox: int | None = None
    ) -> ActorRef[M]:
        """Starts a top-level plain actor. It has no journal, is not sharded, and ends with the process.

        Args:
            factory: Creates the actor, at the start and at each restart. An `Actor` subclass without arguments will do.
            name: The actor's name, unique among top-level actors. Generated if omitted.
            mailbox: The capacity of its mailbox. Defaults to `ActorSettings.mailbox_max`.

        Returns:
            A reference that accepts messages at once.
        """
        self._check_started()
        return self.runtime.spawn(factory, name, mailbox=mailbox)

    # ----------------------------------------------------------------------------------------------------- deprecated

    if not TYPE_CHECKING:
        singletons = RemovedAttribute(since="0.1.1", advice=INSTEAD_OF_SINGLETONS)

        @property
        @deprecated("ActorSystem.courier", since="0.3.0", advice="use ActorSystem.relay")
        def courier(self) -> Relay:
            return self.relay

        @deprecated("ActorSystem.own_all_shards()", since="0.2.0", advice="use ActorSystem.served()")
        def own_all_shards(self) -> Awaitable[None]:
            return self.served()

        @deprecated("ActorSystem.cluster_events()", since="0.2.0", advice="use ActorSystem.follow_members()")
        def cluster_events(self) -> AsyncIterator[ClusterEvent]:
            """Without ``cluster=`` or ``listen=``, the stream ends at once."""
            self._check_started()
            stream = EventStream(self.settings.cluster.events_max, lambda: self.members)
            if self._listen and self._stage != "it has stopped":
                self._event_streams = self._event_streams or EventStreams(self.clustering.cluster)
                self._event_streams.add(stream)
            else:
                stream.end()
            return stream

        @deprecated("ActorSystem.singleton()", since="0.2.0", advice=f'use system.get(cls, "{SINGLETON_ID}")')
        def singleton(self, cls: type[Any]) -> Any:
            if cls not in self._singletons:
                raise ConfigurationError(
                    f"{cls.__qualname__} is not a singleton. Pass it in ActorSystem(singletons=[...])."
                )
            return self.get(cls, SINGLETON_ID)

        @deprecated("ActorSystem.ask()", since="0.2.0", advice="use getattr(system.get(cls, id), handler)(*arguments)")
        def ask(self, message: Message) -> Awaitable[Any]:
            self._check_started()
            return ask(self.region, message)


@contextmanager
def _listening(address: str, purpose: str) -> Generator[None]:
    """Raises an ``OSError`` as a ``ConfigurationError`` that names the address."""
    try:
        yield
    except OSError as error:
        why = os.strerror(error.errno) if error.errno else str(error)
        raise ConfigurationError(
            f"Cannot listen on {address} for {purpose}: {why}. Choose another address or port."
        ) from error


def run(main: Coroutine[Any, Any, R]) -> R:
    """Runs a coroutine like `asyncio.run`, with the signal handling and tuning that a server needs.

    SIGTERM or Ctrl-C cancels `main`, so an `async with ActorSystem(...)` block exits and hands off its shards. The
    process then exits without a traceback, with status 128 plus the signal number, or 0 after `actorkit drain`. A
    second signal ends the process at once.

    The loop is uvloop where that is available. While `main` runs, the garbage collector is tuned with `tune_gc`.

    Args:
        main: The program's main coroutine.

    Returns:
        The result of `main`.
    """
    with tune_gc(), asyncio.Runner(loop_factory=_loop_factory()) as runner:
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
