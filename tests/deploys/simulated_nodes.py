"""Simulated nodes that also run projections. Their database is a real SQLite file, used without a thread."""

import asyncio
import sqlite3
from functools import partial
from types import SimpleNamespace

import aiosqlite

from actorkit.projection import Projections, ProjectionSettings, projections
from actorkit.projection.logs import event_sources
from actorkit.projection.running import gauges
from actorkit.testing.simulation.node import Node, NodeSettings
from actorkit.testing.simulation.world import World
from tests.deploys import releases, shop
from tests.deploys.drill import SETTINGS, SHARDS
from tests.support.tuning import tuned
from tests.support.waiting import until

_MAY_REACH_OUTSIDE = (
    "actorkit.projection.",
    "actorkit._util.private_files",
    "sqlalchemy.",
    "aiosqlite.",
    "prometheus_client.",
    __name__,
)
_STATEMENT_S = 0.000_5
_RARE_POLLS = tuned(ProjectionSettings, poll_s=0.4)
"""The SQL of each batch takes most of the real time of a simulation."""


class _InlineConnection(aiosqlite.Connection):
    def __init__(self, database, **options):
        super().__init__(partial(sqlite3.connect, database, **options | {"timeout": 0}), 64)

    def __await__(self):
        self._connection = self._connector()
        return asyncio.sleep(0, self).__await__()

    async def _execute(self, function, *arguments, **options):
        while True:
            try:
                return function(*arguments, **options)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY:
                    raise
            finally:
                await asyncio.sleep(_STATEMENT_S)

    def stop(self):
        if self._connection is not None:
            self._connection.close()
            self._connection = None


class _Client(Node):
    _is_client = True


class _Server(Node):
    """Runs `async with ActorSystem(...), Projections(...)` once."""

    projections = None
    hands_off_first = False

    async def _stop(self, system, process):
        if self.hands_off_first:
            await system.leave()
        await self.projections.__aexit__(None, None, None)
        await system.stop()
        self.crash("has stopped")


class SimulatedNodes(World):
    def __init__(self, seed, file, monkeypatch, **options):
        super().__init__(seed, nodes=0, **options)
        self._url = f"sqlite:///{file}"
        self.serving = []
        self.release = releases.FIRST
        clock = SimpleNamespace(monotonic=self.now_s, time=lambda: self.loop.current.clock.wall_us() / 1e6)
        monkeypatch.setattr(aiosqlite, "connect", _InlineConnection)
        monkeypatch.setattr(projections, "BareLoop", ())
        monkeypatch.setattr(event_sources, "time", clock)
        monkeypatch.setattr(gauges, "time", clock)

    def _reached(self, what, reach, caller):
        if not caller.f_globals["__name__"].startswith(_MAY_REACH_OUTSIDE):
            super()._reached(what, reach, caller)

    def now_s(self):
        return self.loop.now_s

    async def _start(self, kind):
        settings = NodeSettings(
            entities=releases.CLASSES,
            shards=SHARDS,
            system=SETTINGS,
            schedules=self.release.schedules,
            tasks=shop.TASKS,
        )
        node = kind(
            f"node-{len(self.nodes) + 1}", settings, self.seed, self.store, self.network, self.trace, self.stores[1:]
        )
        self.nodes.append(node)
        node.start()
        await until(lambda: node.up, f"{node.name} is up")
        return node

    async def join(self):
        node = await self._start(_Server)
        node.projections = await self.spawn(node.process, self._open_projections(node.system), name="projections")
        await until(lambda: node.system.ready is None, f"{node.name} is ready")
        self.serving.append(node)

    async def _open_projections(self, system):
        return await Projections(system, self._url, self.release.projections, settings=_RARE_POLLS).__aenter__()

    async def leave(self, node, *, hands_off_first=False):
        self.serving.remove(node)
        node.hands_off_first = hands_off_first
        node.leave()
        await until(lambda: not node.up, f"{node.name} has stopped")

    async def on_client(self, work):
        node = await self._start(_Client)
        await self.spawn(node.process, work(node.system), name="customers")

    async def on_node(self, work):
        node = self.serving[0]
        await self.spawn(node.process, work(node.system, node.projections), name="readings")
