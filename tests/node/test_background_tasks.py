"""Finds the long-lived tasks of two nodes that use every feature, and ends each with a fault.

The fault must be logged. Then the task must run again, or its node must stop being ready and call ``on_fatal``. A task
that was not started through ``actorkit._util.tasks.Tasks`` does neither, and fails the test.
"""

import asyncio
import inspect
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime, timedelta
from itertools import count

import pytest
from structlog.testing import capture_logs

from actorkit import (
    ActorSystem,
    Cron,
    Event,
    PersistentActor,
    Run,
    State,
    SystemSettings,
    Worker,
    Workers,
    applies,
    command,
    dependency,
    inject,
    published,
    step,
    workflow,
)
from actorkit.journal.standby import StandbyWatch
from actorkit.projection import Projections, Table, key, on
from actorkit.sharding.settings import ShardingSettings
from tests.support.dates import distant_yearly_cron
from tests.support.partitions import journal_in_schemas
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

LONG_S = 2.0
OWNED_BY_AIOHTTP = "AiohttpTransport._handle"
MAY_RETURN = {
    "Declarations.apply",
    "InboxReader._keep_reading",
    "PoolMonitor._keep_ticking",
    "PoolService._keep_syncing",
}
"""These tasks return when their node leaves or their pool moves."""
ON_DEMAND = {"Dependencies._hold", "WebSocketLink.run"}
"""These tasks may end in any way, because the next use starts them again."""
EVERYWHERE = {
    "Cluster._keep_heartbeating",
    "Declarations.apply",
    "LeaseKeeper.keep_acquiring",
    "PoolService._keep_syncing",
    "Projector._repeat",
    "Replicator._rounds",
    "RunHost._execute_active_runs",
    "WebSocketLink.run",
    "Sweeper.run",
}
EXPECTED = {
    "sqlite": EVERYWHERE,
    "postgres": EVERYWHERE | {"StandbyWatch._poll"},
    "partitions": EVERYWHERE | {"StandbyWatch._poll", "Counters._keep", "keep_probing"},
}
"""Some of the tasks that the search must find."""


class Ticked(Event):
    pass


class Ticks(State):
    count: int = 0

    @applies(Ticked)
    def ticked(self, event: Ticked) -> None:
        self.count += 1


class Ticker(PersistentActor[Ticks, Ticked]):
    @command
    def tick(self) -> None:
        self.emit(Ticked())

    @published
    def ticks(self) -> int:
        return self.state.count


class TickRows(Table):
    ticker: str = key()
    count: int = 0

    @on(Ticked)
    def ticked(self, event: Ticked) -> None:
        self.count += 1


@dependency
async def tick_sound() -> str:
    return "tick"


@step(on=Workers("tickers"))
async def make_sound(sound: str = inject(tick_sound)) -> str:
    return sound


@workflow(keep=timedelta(days=1))
async def ticking(run: Run, tick: datetime | None = None) -> str:
    return await make_sound()


def stray_cancellation():
    raise asyncio.CancelledError


def os_error():
    raise OSError("an injected fault")


def plain_return():
    pass


def function_of(task):
    """The name of the outermost function of actorkit in which the task waits, or ``None``."""
    coroutine = task.get_coro()
    while inspect.iscoroutine(coroutine) and coroutine.cr_frame is not None:
        module = coroutine.cr_frame.f_globals["__name__"]
        if module.startswith("actorkit.") and module != "actorkit._util.tasks":
            return coroutine.cr_code.co_qualname
        coroutine = coroutine.cr_await
    return None


def tasks_in(function):
    return [task for task in asyncio.all_tasks() if function_of(task) == function]


class Saboteur:
    """A task factory whose tasks can be ended with a fault that their own code cannot catch."""

    def __init__(self):
        self._faults = {}

    def __call__(self, loop, coroutine, **options):
        task = asyncio.Task(self._run(coroutine), loop=loop, **options)
        task.add_done_callback(lambda _: coroutine.close())
        return task

    async def _run(self, coroutine):
        try:
            return await coroutine
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task not in self._faults:
                raise
            while task.uncancel():
                pass
            return self._faults.pop(task)()

    async def end(self, tasks, fault):
        async def have_ended():
            # A database driver may turn a cancellation into an error, which the task then handles.
            for task in tasks:
                task.cancel()
            _, left = await asyncio.wait(tasks, timeout=5)
            return not left

        self._faults = dict.fromkeys(tasks, fault)
        await until(have_ended, "the tasks end")
        assert not self._faults, "The tasks have bypassed the loop's task factory."


@pytest.fixture
async def saboteur():
    loop = asyncio.get_running_loop()
    loop.set_task_factory(Saboteur())
    yield loop.get_task_factory()
    loop.set_task_factory(None)


class Nodes:
    def __init__(self):
        self.systems = []
        self.projections = []
        self.failures = []
        self._ids = count()

    async def use_every_feature(self):
        for system, projections in zip(self.systems, self.projections, strict=True):
            await self._use(system, projections, str(next(self._ids)))

    async def _use(self, system, projections, id):
        await until(lambda: system.ready is None, "the node is ready")
        await system.get(Ticker, id).tick()
        await system.get(ticking, id).start()
        assert await system.get(ticking, id).result() == "tick"
        await projections.caught_up(TickRows)
        await until(lambda: all(each.view(Ticker.ticks).get(id) for each in self.systems), "the views have the value")

    async def long_lived(self):
        """The functions of the tasks that outlast both a round of work and ``LONG_S``."""
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        await self.use_every_feature()
        _, left = await asyncio.wait(tasks, timeout=LONG_S)
        return {function_of(task) for task in left} - {None, OWNED_BY_AIOHTTP}


@pytest.fixture
def new_nodes(request, tmp_path):
    numbers = count()

    def new_journal(database):
        if database == "sqlite":
            return f"sqlite:///{tmp_path}/journal-{next(numbers)}.db"
        server = request.getfixturevalue("postgres")
        if database == "postgres":
            return f"{server.url}&schema={server.new_schema()}"
        return journal_in_schemas(server, 2, shards=4)

    @asynccontextmanager
    async def started(database):
        journal = new_journal(database)
        tables = f"sqlite:///{tmp_path}/tables-{next(numbers)}.db"
        nodes = Nodes()
        async with AsyncExitStack() as stack:
            for _ in range(2):
                system = ActorSystem(
                    journal,
                    shards=4,
                    entities=[Ticker, ticking.runs],
                    schedules={"yearly": Cron(distant_yearly_cron()).runs(ticking)},
                    listen="127.0.0.1:0",
                    operations="127.0.0.1:0",
                    # A node that has lost a task may be unable to hand off its shards.
                    settings=SystemSettings(sharding=ShardingSettings(drain_timeout_s=0.3)),
                    on_fatal=nodes.failures.append,
                )
                nodes.systems.append(await stack.enter_async_context(system))
            for system in nodes.systems:
                await system.served()
                projections = Projections(system, tables, [TickRows])
                nodes.projections.append(await stack.enter_async_context(projections))
            await stack.enter_async_context(Worker(system, {"tickers": 1}, grace_s=0))
            await nodes.use_every_feature()
            yield nodes

    return started


async def check_is_noticed(nodes, saboteur, function, fault):
    tasks = await until(lambda: tasks_in(function), f"{function} runs")
    with capture_logs() as lines:
        await saboteur.end(tasks, fault)
    errors = [line for line in lines if line["log_level"] in ("error", "critical") and line.get("exc_info")]
    if fault is os_error or function not in ON_DEMAND:
        assert len(errors) >= len(tasks), f"{function} has ended in silence after {fault.__name__}. Start it in Tasks."
    if nodes.failures:
        reasons = [system.ready or "" for system in nodes.systems]
        assert any("crashed" in reason for reason in reasons)
    else:
        await nodes.use_every_feature()
        await until(lambda: len(tasks_in(function)) >= len(tasks), f"{function} is restarted")


async def long_lived_on(new_nodes, database):
    async with new_nodes(database) as nodes:
        functions = await nodes.long_lived()
    assert functions >= EXPECTED[database]
    return functions


async def check_all_are_noticed(new_nodes, database, saboteur, functions, fault):
    left = sorted(functions)
    while left:
        async with new_nodes(database) as nodes:
            while left and not nodes.failures:
                await check_is_noticed(nodes, saboteur, left.pop(), fault)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("database", "fault"),
    [
        ("sqlite", os_error),
        pytest.param("postgres", os_error, marks=pytest.mark.long),
        pytest.param("partitions", os_error, marks=pytest.mark.long),
        pytest.param("partitions", stray_cancellation, marks=pytest.mark.long),
        pytest.param("partitions", plain_return, marks=pytest.mark.long),
    ],
)
async def test_each_long_lived_task_restarts_or_stops_its_node(new_nodes, saboteur, database, fault):
    functions = await long_lived_on(new_nodes, database)
    if fault is plain_return:
        functions -= MAY_RETURN
    await check_all_are_noticed(new_nodes, database, saboteur, functions, fault)


@pytest.mark.heavy
async def test_each_task_that_sqlite_lacks_restarts_or_stops_its_node(new_nodes, saboteur):
    """A partitioned journal also has the tasks of a single PostgreSQL database."""
    on_sqlite = await long_lived_on(new_nodes, "sqlite")
    on_partitions = await long_lived_on(new_nodes, "partitions")
    await check_all_are_noticed(new_nodes, "partitions", saboteur, on_partitions - on_sqlite, os_error)


async def test_a_task_without_an_owner_is_found_and_fails_the_check(new_nodes, saboteur):
    async with new_nodes("sqlite") as nodes:

        async def read():
            await asyncio.Event().wait()

        unowned = asyncio.create_task(StandbyWatch()._poll(read))
        assert "StandbyWatch._poll" in await nodes.long_lived()
        with pytest.raises(AssertionError, match="in silence"):
            await check_is_noticed(nodes, saboteur, "StandbyWatch._poll", os_error)
        assert isinstance(unowned.exception(), OSError)
