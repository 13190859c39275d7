"""The real system: nodes with projections and workers, a journal, its archive and a vault. It knows no model."""

import asyncio
import math
import shutil
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import cache, partial
from importlib.util import module_from_spec, spec_from_file_location
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy.ext.asyncio import create_async_engine

from actorkit import ActorSystem, Schedule, SystemSettings, Vault, Worker
from actorkit._base.ids import PersistenceId
from actorkit.cluster.settings import ClusterSettings
from actorkit.errors import JournalUnavailable
from actorkit.journal.archive.segments import blocks_in, decode_block
from actorkit.journal.partitioned.groups import home_of
from actorkit.journal.partitioned.partition import required
from actorkit.journal.records import Append
from actorkit.persistence.settings import PersistenceSettings
from actorkit.projection import Projections
from actorkit.readmodel import Hold
from actorkit.readmodel.recovery import checkpoint_rows, checkpoint_writer
from actorkit.sharding.retention import latest_states
from actorkit.sharding.settings import ShardingSettings
from actorkit.workers.listing import PoolStatus
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.stored_state import stored_state
from tests.support.postgres import PostgresServer
from tests.support.tuning import tuned
from tests.support.waiting import until
from tests.system import application as app
from tests.system.crashes import Fuse, Network, cut_off
from tests.system.databases import Database, Partitioned, Postgres, Sqlite
from tests.system.outside import Outside, SkippingClock

_HERE = Path(__file__).parent
SHARDS = 3
"""Each shopper has a shard of its own."""
POLL_S = 0.05
_LEASE_S = 120.0
_CLASSES = app.Shopper, app.ShopBasket, app.StampCard, app.Kiosk, app.Locker, Schedule


def _settings() -> SystemSettings:
    """No load on the machine may end a lease or a call. Only polling notices that the clock has skipped."""
    return SystemSettings(
        cluster=tuned(ClusterSettings, lease_s=_LEASE_S, announce_s=_LEASE_S / 10, patience_s=_LEASE_S),
        persistence=tuned(PersistenceSettings, deadline_default_s=60, snapshot_every_events=7, keys_in_memory=25),
        sharding=tuned(
            ShardingSettings, due_poll_s=POLL_S, acquire_retry_s=0.02, acquire_timeout_s=60, redelivery_first_s=0.05
        ),
        workflows=tuned(WorkflowSettings, linger_s=0.02),
    )


@cache
def _load(release: int) -> Any:
    """Returns the module of one release."""
    spec = spec_from_file_location(f"tests.system.release_{release}", _HERE / "releases.py")
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = module_from_spec(spec)
    vars(module)["RELEASE"] = release
    spec.loader.exec_module(module)
    return module


@dataclass
class Node:
    system: ActorSystem
    network: Network
    release: Any
    receipts: Any
    statement: app.Statement | None
    projections: Projections | None = None
    tables: Any = None
    """The release whose tables the node runs, if that is another one."""
    has_scale_tables: bool = False
    reading: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by a query in the background, which ends before the projections close."""
    worker: Worker | None = None
    sockets: dict[str, Hold[int]] = field(default_factory=dict)

    @property
    def outputs(self) -> dict[str, Any]:
        """The projections, by name."""
        release = self.tables or self.release
        tables = {"balances": release.Balances, "deposits": release.Deposits}
        tables |= {"points": release.Points, "picks": release.Picks}
        if self.has_scale_tables:
            tables |= {"loads": release.Loads, "last_loads": release.LastLoads, "weighings": release.Weighings}
        ordered = {} if self.statement is None else {"statement": self.statement}
        return {**tables, "receipts": self.receipts, **ordered}

    def shopper(self, id: str) -> Any:
        return self.system.get(app.Shopper, id)

    def card(self, id: str) -> Any:
        return self.system.get(app.StampCard, id)

    def locker(self, id: str) -> Any:
        return self.system.get(app.Locker, id)

    def run(self, workflow: str, id: str) -> Any:
        return self.system.get(self.release.WORKFLOWS[workflow], id)

    async def close_projections(self) -> None:
        projections, self.projections = self.projections, None
        if projections is not None:
            async with self.reading:
                await projections.__aexit__(None, None, None)

    async def stop(self) -> None:
        await self.close_projections()
        if self.worker is not None:
            await self.worker.stop()
        # A first caller gives up at once, so every stop of the model has a cancelled caller and a second one.
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await self.system.stop()
        await self.system.stop()
        assert self.system.ready != "it is stopping"


class Deployment:
    """With a server, the journal and the tables start on PostgreSQL."""

    def __init__(self, directory: Path, server: PostgresServer | None, partitions: int) -> None:
        self._patches = pytest.MonkeyPatch()
        self.directory = directory
        self.clock = SkippingClock()
        self.outside = Outside()
        self.vault = Vault(f"sqlite:///{directory}/keys.db")
        self.nodes: list[Node] = []
        self.task_nodes: list[ActorSystem] = []
        """The nodes on which the cluster task is running."""
        self.task_fences: list[int] = []
        self.kiosk_fences: dict[str, int] = {}
        """The highest fence with which each kiosk has answered."""
        self.release = 1
        self.has_projections = True
        self.has_scale_tables = False
        """Only the trials that add these tables pay for them."""
        self.has_workers = False
        self.token = ""
        """The write token that a browser keeps, through restores and deploys."""
        self._has_statement = partitions > 1
        """Only the trials that start on partitions pay for the ordered projection."""
        self._server = server
        self._numbers = count()
        self._turn = 0
        self._gateway: Node | None = None
        self.journal = self.new_journal(on_postgres=server is not None, partitions=partitions)
        self.reports = Postgres(server, whole_database=True) if server else Sqlite(directory / "reports.db")
        self.books = create_async_engine((self.reports if server else Sqlite(directory / "books.db")).engine_url)
        self.archive = self.new_path("archive")
        self.backup = self.new_path("backup")

    def new_path(self, name: str) -> Path:
        return self.directory / f"{name}-{next(self._numbers)}"

    def new_journal(self, *, on_postgres: bool, partitions: int = 1) -> Database:
        if self._server and partitions > 1:
            return Partitioned(self._server, partitions, SHARDS)
        return Postgres(self._server) if on_postgres and self._server else Sqlite(self.new_path("journal"))

    def segments(self) -> list[str]:
        """Returns the decompressed content of the archive's files."""
        return [
            repr(decode_block(block)) for file in self.archive.glob("*/0*") for block in blocks_in(file.read_bytes())
        ]

    def source_of(self, release: int) -> Path:
        """Returns a directory with the release as the module `shop`."""
        directory = self.directory / f"release-{release}"
        (package := directory / "tests" / "system").mkdir(parents=True, exist_ok=True)
        (package.parent / "__init__.py").touch()
        shutil.copy(_HERE / "application.py", package)
        (directory / "shop.py").write_text(f"RELEASE = {release}\n{(_HERE / 'releases.py').read_text()}")
        return directory

    @property
    def node(self) -> Node:
        """The node that takes the calls of the current operation."""
        return self._gateway or self.nodes[self._turn % len(self.nodes)]

    @property
    def is_crashing(self) -> bool:
        return self._gateway is not None

    def next_node(self) -> None:
        self._turn += 1

    async def open(self) -> None:
        # This journal is too small and too short-lived to get view checkpoints by itself.
        self._patches.setattr(checkpoint_rows, "RECORDS_MIN", 1)
        self._patches.setattr(checkpoint_writer, "_INTERVAL_S", 0.5)
        # A node would distrust a skip of the clock for some seconds, and keep replaced states until then.
        self._patches.setattr(latest_states, "_JUMP_US", math.inf)
        # Readers meet tables that are being built.
        self._patches.setattr("actorkit.projection.projections._BUILD_S", 0)
        self._patches.setattr(app, "OPEN_KIOSKS", [])
        await self.vault.start()
        async with self.books.begin() as db:
            await db.exec_driver_sql("CREATE TABLE bills (repair TEXT)")
            await db.exec_driver_sql("CREATE TABLE payouts (payout TEXT, cents INTEGER)")
        await self.add_node()

    async def close(self) -> None:
        async with AsyncExitStack() as stack:
            stack.callback(self._patches.undo)
            stack.push_async_callback(self.books.dispose)
            stack.push_async_callback(self.vault.stop)
            for node in self.nodes:
                stack.push_async_callback(node.stop)

    async def _watch(self, system: ActorSystem, fence: int) -> None:
        self.task_nodes.append(system)
        self.task_fences.append(fence)
        try:
            await asyncio.Event().wait()
        finally:
            self.task_nodes.remove(system)

    async def _start_node(self, *, owns: bool) -> Node:
        release = _load(self.release)
        network = Network()

        def note_failure(error: Exception) -> None:
            # A node that has crashed finds its journal closed.
            if not network.is_cut:
                self.outside.failures.append(error)

        system = ActorSystem(
            self.journal.url,
            shards=SHARDS,
            entities=[*_CLASSES, release.ShopScale, *(each.runs for each in release.WORKFLOWS.values())],
            dependencies=[
                app.services.override(self.outside),
                app.keys.override(self.vault),
                app.books.override(self.books),
            ],
            tasks={"watch": self._watch} if owns else {},
            listen="127.0.0.1:0",
            operations="",
            owns=owns,
            transport=network,
            settings=_settings(),
            clock=self.clock,
            on_fatal=note_failure,
        )
        await system.start()
        # Retention is an operation here, so its own timer must not start a pass.
        await system.retention.close()
        return Node(
            system, network, release, app.Receipts(self.outside), app.Statement() if self._has_statement else None
        )

    async def add_node(self, *, outwait_members: bool = False) -> None:
        """`outwait_members` skips the leases of the members that a backup lists, or that have crashed."""
        node = await self._start_node(owns=True)
        self.nodes.append(node)
        served = asyncio.ensure_future(node.system.served())
        while outwait_members and not (await asyncio.wait([served], timeout=0.1))[0]:
            await self._skip_third_of_lease()
        await served
        if self.has_workers:
            await self.start_workers()
        if self.has_projections:
            await self._open_projections(node)

    async def _skip_third_of_lease(self) -> None:
        """Waits for a heartbeat of each running node, whose lease must not end."""
        self.clock.lease_skipped_s += _LEASE_S / 3
        for node in filter(None, [*self.nodes, self._gateway]):
            cluster = node.system.clustering.cluster
            has_beaten = asyncio.Event()
            cluster.on_heartbeat.append(has_beaten.set)
            cluster.look()
            await until(has_beaten.is_set, "a heartbeat")

    async def start_workers(self) -> None:
        """From now on each node has a worker. Sequences without pooled steps do not pay for them."""
        self.has_workers = True
        for node in self.nodes:
            if node.worker is None:
                node.worker = Worker(node.system, {app.workshop.name: 2}, grace_s=0)
                await node.worker.start()

    async def outwait_workers(self, pool: PoolStatus) -> None:
        """Removes the workers that only a backup lists, or that could not retire in time.

        The pool would do so after two leases. It measures them on the event loop's clock, which cannot skip.
        """
        links = [node.system.runner.services.workers for node in self.nodes]
        for worker in pool.workers:
            if not any(worker.id in each.workers for each in links):
                await links[0].call(pool.name, "retire", worker.id)

    async def outwait_terminations(self) -> None:
        """Ends the searches for late descendants, which delay retention. They too wait on the event loop's clock."""
        system = self.node.system
        async for run in system.runs():
            pid = PersistenceId(run.workflow, run.id)
            for number in (await stored_state(system.store, RunEntity, str(pid))).sweeps:
                await run_call(system.region, pid, RunEntity.swept, number)

    async def stop_oldest_node(self) -> None:
        await self.nodes.pop(0).stop()

    @asynccontextmanager
    async def stopped(self, *, outwait_members: bool = False) -> AsyncIterator[None]:
        """Stops all nodes, and starts as many after the block."""
        nodes = len(self.nodes)
        while self.nodes:
            await self.stop_oldest_node()
        yield
        # The projections start last: a shard that moves during a delivery may rightly repeat it.
        has_projections, self.has_projections = self.has_projections, False
        for number in range(nodes):
            await self.add_node(outwait_members=outwait_members and number == 0)
        await self.set_projections(running=has_projections)

    @asynccontextmanager
    async def pausing_after_commit(self) -> AsyncIterator[asyncio.Event]:
        """Holds back the appends that follow a transaction's commit. The event is set when the first one waits."""
        is_paused, is_over = asyncio.Event(), asyncio.Event()

        async def later(append: Any, batch: Sequence[Append]) -> Any:
            is_paused.set()
            await is_over.wait()
            return await append(batch)

        def pausing(append: Any, batch: Sequence[Append]) -> Any:
            return later(append, batch) if any(each.fulfils for each in batch) else append(batch)

        with pytest.MonkeyPatch.context() as patch:
            for node in self.nodes:
                patch.setattr(node.system.store, "append", partial(pausing, node.system.store.append))
            try:
                yield is_paused
            finally:
                is_over.set()

    @asynccontextmanager
    async def crashing(self, commit: int, *, is_stored: bool) -> AsyncIterator[None]:
        """Kills the node that makes the block's `commit`-th commit, or else the oldest one, and starts another.

        The block's calls go through a node without shards, which outlives the crash as a web server would.
        """
        fuse = Fuse(commit, is_stored=is_stored)
        self._gateway = gateway = await self._start_node(owns=False)
        try:
            await gateway.system.served()
            with pytest.MonkeyPatch.context() as patch:
                for system in (node.system for node in self.nodes):
                    patch.setattr(system.store, "append", partial(fuse.append, system, system.store.append))
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._replace_victim(fuse))
                    yield
                    commits = -1
                    while commits < fuse.commits < commit:
                        commits = fuse.commits
                        await asyncio.sleep(3 * POLL_S)  # any point of the work is a right one to crash at
                    if fuse.commits < commit:
                        fuse.victim.set_result(self.nodes[0].system)
        finally:
            self._gateway = None
            await gateway.stop()

    async def _replace_victim(self, fuse: Fuse) -> None:
        system = await fuse.victim
        (node,) = [each for each in self.nodes if each.system is system]
        self.nodes.remove(node)
        try:
            await cut_off(system, node.network)
        finally:
            fuse.has_died.set()
            await node.stop()
        await self.add_node(outwait_members=True)
        while any(each.node == system.node for other in self.nodes for each in other.system.members):
            await self._skip_third_of_lease()

    async def replace(self, system: ActorSystem) -> None:
        """Ends a node without a farewell, and starts another."""
        fuse = Fuse(0, is_stored=False)
        fuse.victim.set_result(system)
        await self._replace_victim(fuse)

    @asynccontextmanager
    async def without_leases(self) -> AsyncIterator[None]:
        """No heartbeat reaches the journal, and all leases have ended."""

        async def unreachable(*_: object, **__: object) -> None:
            raise JournalUnavailable("The database is down.")

        clusters = [node.system.clustering.cluster for node in self.nodes]
        with pytest.MonkeyPatch.context() as patch:
            for node in self.nodes:
                patch.setattr(node.system.store, "heartbeat", unreachable)
            self.outlast_leases()
            yield
        for cluster in clusters:
            cluster.look()
        await until(lambda: all(cluster.valid() for cluster in clusters), "all leases are valid again")

    async def probe_partitions(self) -> None:
        """Ends the probes that began during an outage. One could otherwise report it after the checks have begun."""
        for node in self.nodes:
            for partition in required(node.system.store.router).partitions.all:
                await partition.probe()
            node.system.clustering.cluster.look()

    async def restart_during_outage(self) -> None:
        """A node that stops right after it has acquired shard 0 would leave no copy of the paused workflows."""
        nodes = len(self.nodes)

        async def is_copied() -> bool:
            home = home_of(self.node.system.store)
            (lease,) = await home.status([0])
            sequences = [each.sequence for each in await home.load_snapshots("actorkit.pauses/copy")]
            return lease.owner == str(self.nodes[0].system.node) and sequences == [lease.epoch]

        while len(self.nodes) > 1:
            await self.stop_oldest_node()
        await until(is_copied, "home has the paused workflows")
        async with self.stopped():
            pass
        while len(self.nodes) < nodes:
            await self.add_node()

    def outlast_leases(self) -> None:
        self.clock.lease_skipped_s += _LEASE_S + 1

    async def sweep(self) -> None:
        for node in self.nodes:
            await node.system.retention.sweep()

    async def set_projections(self, *, running: bool) -> None:
        self.has_projections = running
        for node in self.nodes:
            await (self._open_projections(node) if running else node.close_projections())

    async def deploy_tables(self, release: int) -> None:
        """Gives one node after the other the tables of a release."""
        for node in self.nodes:
            await node.close_projections()
            node.tables = _load(release)
            await self._open_projections(node)

    async def _open_projections(self, node: Node) -> None:
        node.has_scale_tables = self.has_scale_tables
        outputs = list(node.outputs.values())
        node.projections = await Projections(node.system, self.reports.url, outputs).__aenter__()
