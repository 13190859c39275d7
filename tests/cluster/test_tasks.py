"""``ActorSystem(tasks=...)`` on one node and in simulated clusters."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import pairwise

import pytest
import uvloop
from structlog.testing import capture_logs

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.cluster.tasks import ClusterTask
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.testing import SimulatedClusters
from actorkit.testing.faulty_journal import FaultyJournal
from actorkit.testing.simulation import NodeSettings
from tests.support.tiers import slow_after
from tests.support.waiting import until


class Counted(Event):
    pass


class Count(State):
    total: int = 0

    @applies(Counted)
    def counted(self, event: Counted) -> None:
        self.total += 1


class TaskTally(PersistentActor[Count, Counted], name="task-tally"):
    @command
    def add(self) -> int:
        self.emit(Counted())
        return self.state.total


class Watch:
    """A task that records where it has started, and where it runs."""

    def __init__(self):
        self.starts = []
        self.running = []

    async def task(self, system, fence):
        name = system.node.name
        self.starts.append((name, fence))
        self.running.append(name)
        try:
            await asyncio.Event().wait()
        finally:
            self.running.remove(name)

    def check_fences(self):
        for (_, fence), (_, next_fence) in pairwise(self.starts):
            assert next_fence > fence, self.starts

    async def first(self):
        return (await until(lambda: self.starts))[0][0]


def now_s():
    return asyncio.get_running_loop().time()


async def test_a_task_calls_entities_from_its_start_to_its_cleanup(actor_system):
    totals = []

    async def count(system, fence):
        totals.append(await system.get(TaskTally, "t").add())
        try:
            await asyncio.Event().wait()
        finally:
            totals.append(await system.get(TaskTally, "t").add())

    system = await actor_system(TaskTally, tasks=[count])
    await asyncio.sleep(30 * 86_400)
    assert totals == [1]
    await system.stop()
    assert totals == [1, 2]
    await system.start()
    await until(lambda: totals == [1, 2, 3])


@pytest.mark.parametrize("error", [None, OSError("down"), asyncio.CancelledError()])
async def test_a_task_that_ends_is_restarted_with_backoff(actor_system, error):
    starts_s = []

    async def flaky(system, fence):
        starts_s.append(now_s())
        if len(starts_s) == 12:
            await asyncio.sleep(60)
        if error is not None:
            raise error

    with capture_logs() as logs:
        system = await actor_system(tasks=[flaky])
        await asyncio.sleep(172)
        await system.stop()
    gaps_s = [later - earlier for earlier, later in pairwise(starts_s)]
    assert gaps_s[:13] == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30, 30, 60.1, 0.2], abs=0.05)
    events = [line["event"] for line in logs]
    assert events.count("cluster.task_restarting") == len(starts_s)
    assert events.count("cluster.task_failed") == (0 if error is None else len(starts_s))


async def test_tasks_that_ignore_their_cancellation_are_ended_together(actor_system):
    ticks = []

    async def stubborn(system, fence):
        while True:
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(1)
            ticks.append(fence)

    system = await actor_system(tasks={"one": stubborn, "two": stubborn})
    await until(lambda: ticks)
    began_s = now_s()
    with capture_logs() as logs:
        await system.stop()
        assert now_s() - began_s == pytest.approx(5, abs=0.5)
        ticks.clear()
        await asyncio.sleep(10)
    assert ticks == []
    errors = [(line["event"], line["task"]) for line in logs if line["log_level"] == "error"]
    assert errors == [("cluster.task_not_cancelled", "one"), ("cluster.task_not_cancelled", "two")]


async def gathered(work):
    await asyncio.gather(work(), work())


async def grouped(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work())
        group.create_task(gathered(work))


async def forgotten(work):
    tasks = [asyncio.create_task(work()), asyncio.ensure_future(asyncio.wait_for(work(), 1000))]
    await asyncio.wait(tasks)


@pytest.mark.parametrize("start", [gathered, grouped, forgotten])
@pytest.mark.parametrize("swallowed", [(), asyncio.CancelledError, BaseException])
async def test_the_workers_of_a_task_end_before_its_successor_starts(actor_system, start, swallowed):
    ticks = []

    async def consume(system, fence):
        async def work():
            while True:
                ticks.append(fence)
                try:
                    await asyncio.sleep(0.1)
                except swallowed as error:
                    if isinstance(error, GeneratorExit):
                        await asyncio.sleep(0.1)

        if ticks:
            ticks.append(fence)
            await asyncio.Event().wait()
        await start(work)

    system = await actor_system(tasks=[consume])
    await until(lambda: ticks)
    with capture_logs() as logs:
        async with asyncio.timeout(5.5):
            await system.stop()
    assert asyncio.get_running_loop().get_task_factory() is None
    await system.start()
    await asyncio.sleep(20)
    assert len(set(ticks)) == 2
    assert ticks == sorted(ticks)
    errors = [line["event"] for line in logs if line["log_level"] == "error"]
    assert errors == ["cluster.task_not_cancelled"] * bool(swallowed)


async def test_the_workers_of_a_failed_task_end_before_it_restarts(actor_system):
    watch = Watch()
    copies = []

    async def fail():
        await asyncio.sleep(1)
        copies.append(len(watch.running))
        raise OSError("down")

    async def consume(system, fence):
        await asyncio.gather(watch.task(system, fence), fail())

    await actor_system(tasks=[consume])
    await until(lambda: len(copies) == 3)
    assert copies == [1, 1, 1]


async def test_the_cleanup_of_a_task_can_wait_for_its_workers(actor_system):
    queue = asyncio.Queue()
    handled = []

    async def work():
        while True:
            handled.append(await queue.get())
            queue.task_done()

    async def consume(system, fence):
        handled.append(asyncio.create_task(work()))
        try:
            await asyncio.Event().wait()
        finally:
            queue.put_nowait("last")
            await queue.join()

    system = await actor_system(tasks=[consume])
    await until(lambda: handled)
    await system.stop()
    worker, item = handled
    assert worker.cancelled()
    assert item == "last"


async def test_shielded_tasks_and_those_of_libraries_outlive_a_task(actor_system):
    library = {"__name__": "broker", "asyncio": asyncio}
    source = "def connect(read): return asyncio.create_task(read)"
    exec(compile(source, "/venv/site-packages/broker.py", "exec"), library)
    may_end = asyncio.Event()
    started = []

    async def consume(system, fence):
        started.append(library["connect"](may_end.wait()))
        started.append(asyncio.shield(may_end.wait()))
        await asyncio.Event().wait()

    system = await actor_system(tasks=[consume])
    await until(lambda: started)
    started.append(asyncio.create_task(may_end.wait()))
    await system.stop()
    may_end.set()
    assert await asyncio.gather(*started) == [True, True, True]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("has_factory", [False, True])
def test_workers_end_on_real_loops_and_the_programs_task_factory_stays(new_loop, has_factory):
    workers = []
    created = []

    def factory(loop, coroutine, **options):
        created.append(asyncio.Task(coroutine, loop=loop, **options))
        return created[-1]

    async def consume(system, fence):
        workers.append(asyncio.create_task(idle(system, fence), name="worker"))
        await asyncio.Event().wait()

    async def main():
        loop = asyncio.get_running_loop()
        if has_factory:
            loop.set_task_factory(factory)
        before = loop.get_task_factory()
        async with ActorSystem(shards=2, tasks={"one": consume, "two": consume}):
            await until(lambda: len(workers) == 2)
        assert loop.get_task_factory() is before
        for worker in workers:
            assert worker.cancelled()
            assert worker.get_name() == "worker"
            assert (worker in created) == has_factory

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())


async def idle(system, fence):
    await asyncio.Event().wait()


async def without_fence(system): ...


def blocking(system, fence): ...


async def generator(system, fence):
    yield


@pytest.mark.parametrize(
    ("tasks", "words"),
    [
        ([idle, idle], "'idle' has no name"),
        ([partial(idle)], "dict"),
        ([without_fence], "fencing"),
        ([3], "'int'"),
        ([blocking], "'blocking' is not a coroutine"),
        ([generator], "'generator' is not a coroutine"),
    ],
)
def test_invalid_tasks_are_refused(tasks, words):
    with pytest.raises(ConfigurationError, match=words):
        ActorSystem(tasks=tasks)


async def test_a_journal_that_gives_no_fence_is_no_error_of_the_task(actor_system):
    journal, watch = FaultyJournal(MemoryJournal()), Watch()
    faults = [JournalUnavailable("The disk is full.")]
    journal.on_read = lambda name: faults.pop() if faults and name == "next_fence" else None
    with capture_logs() as logs:
        await actor_system(TaskTally, journal=journal, tasks=[watch.task])
        await watch.first()
    assert [line["why"] for line in logs if line["event"] == "cluster.task_not_started"] == ["The disk is full."]
    assert [line for line in logs if line["log_level"] == "error"] == []


async def test_a_task_can_stop_its_system(actor_system):
    stopped = asyncio.Event()

    async def last(system, fence):
        await system.stop()
        stopped.set()

    system = await actor_system(TaskTally, tasks={"last": last, "idle": idle})
    await until(stopped.is_set)
    assert "stopped" in system.ready


async def test_a_worker_of_a_task_can_stop_the_system(actor_system):
    states = []

    async def stop(system):
        await system.stop()
        states.append(system.ready)

    async def last(system, fence):
        await asyncio.wait([asyncio.create_task(stop(system))])

    await actor_system(TaskTally, tasks=[last])
    await until(lambda: states, within_s=1)
    assert states == ["it has stopped"]


async def test_a_failing_task_moves_on_until_it_finds_a_node_that_works(simulated_cluster):
    watch, tried, working = Watch(), [], []

    async def picky(system, fence):
        tried.append(system.node.name)
        if system.node.name not in working:
            raise ExceptionGroup("no login", [PermissionError()])
        await watch.task(system, fence)

    cluster = await simulated_cluster(TaskTally, nodes=3, tasks=[picky])
    cluster.allow_errors("cluster.task_failed")
    await until(lambda: len(tried) >= 9, within_s=20)
    assert len(set(tried[-3:])) == 3
    working.append(tried[-1])
    await until(lambda: watch.running == working, within_s=10)


async def test_no_two_copies_run_while_all_nodes_leave_at_once(simulated_cluster):
    watch, overlaps = Watch(), []

    async def slow_to_end(system, fence):
        overlaps.extend(watch.running)
        try:
            await watch.task(system, fence)
        finally:
            watch.running.append("cleanup")
            await asyncio.sleep(2)
            watch.running.remove("cleanup")

    cluster = await simulated_cluster(TaskTally, nodes=4, tasks=[slow_to_end])
    await watch.first()
    for node in cluster.world.nodes:
        cluster.world.loop.start_in(node.process, node.system.leave(), name="drain")
        await asyncio.sleep(0.02)
    await asyncio.sleep(10)
    assert overlaps == []
    assert len(watch.running) == 1
    watch.check_fences()


@pytest.mark.parametrize(("fault", "within_s"), [("leave", 0.5), ("crash", 4.5), ("pause", 4.5)])
async def test_a_task_moves_when_its_node_goes(simulated_cluster, fault, within_s):
    watch = Watch()
    cluster = await simulated_cluster(TaskTally, nodes=3, tasks=[watch.task])
    first = await watch.first()
    await asyncio.sleep(10)
    assert len(watch.starts) == 1
    cluster.begin(fault, first)
    await until(lambda: len(watch.starts) == 2, within_s=within_s)
    second = watch.starts[1][0]
    assert second != first
    await cluster.heal()
    await asyncio.sleep(10)
    assert len(watch.starts) == 2
    assert fault == "crash" or watch.running == [second]
    watch.check_fences()


async def test_a_node_without_a_lease_cancels_its_task_before_another_starts_it(simulated_cluster):
    watch = Watch()
    cluster = await simulated_cluster(TaskTally, nodes=2, tasks=[watch.task])
    first = await watch.first()
    cluster.begin("store_unreachable", first)
    await until(lambda: not watch.running, within_s=3)
    assert len(watch.starts) == 1
    await until(lambda: watch.running, within_s=3)
    assert watch.running != [first]


async def test_a_drained_node_passes_its_task_on_unless_it_is_the_last(simulated_cluster):
    watch = Watch()
    cluster = await simulated_cluster(TaskTally, nodes=2, tasks=[watch.task])
    first = cluster.node(await watch.first())
    (second,) = [node for node in cluster.world.nodes if node is not first]
    for node in (first, second):
        cluster.world.loop.start_in(node.process, node.system.leave(), name="drain")
        await asyncio.sleep(2)
        assert watch.running == [second.name]
    assert len(watch.starts) == 2


async def test_a_task_runs_although_older_nodes_lack_it(simulated_cluster):
    watch = Watch()
    cluster = await simulated_cluster(TaskTally, nodes=2)
    cluster.world.add_nodes(1, NodeSettings(entities=[TaskTally], tasks=[watch.task]))
    cluster.start("node-3")
    assert await watch.first() == "node-3"


@pytest.mark.parametrize(("module", "warnings"), [(__name__, []), ("another_service", [["node-1"], ["node-2"]])])
async def test_nodes_warn_of_a_namesake_from_another_module(simulated_cluster, module, warnings):
    async def namesake(system, fence): ...

    namesake.__module__ = module
    cluster = await simulated_cluster(TaskTally, tasks=[idle])
    await asyncio.sleep(1)
    cluster.world.add_nodes(1, NodeSettings(entities=[TaskTally], tasks={"idle": partial(namesake)}))
    with capture_logs() as logs:
        cluster.start("node-2")
        await asyncio.sleep(5)
    assert sorted(line["nodes"] for line in logs if line["event"] == "cluster.task_name_shared") == warnings


async def test_one_copy_ends_if_a_node_has_missed_the_claim_of_another(simulated_cluster, monkeypatch):
    watch = Watch()
    with monkeypatch.context() as blind:
        blind.setattr(ClusterTask, "_others", lambda self: [])
        await simulated_cluster(TaskTally, nodes=2, tasks=[watch.task])
        await until(lambda: len(watch.running) == 2)
    await until(lambda: len(watch.running) == 1, within_s=5)
    await asyncio.sleep(30)
    assert len(watch.running) == 1
    assert len(watch.starts) == 2


async def test_a_node_that_cannot_join_does_not_hold_a_task_up(simulated_cluster):
    watch = Watch()
    cluster = await simulated_cluster(TaskTally, nodes=1)
    await cluster.node("node-1").system.served()
    cluster.world.add_nodes(2, NodeSettings(entities=[TaskTally], tasks=[watch.task]))
    cluster.partition("node-2")
    cluster.start("node-2")
    await asyncio.sleep(1)
    cluster.start("node-3")
    await until(lambda: watch.running == ["node-3"], within_s=5)


@pytest.mark.thorough
@pytest.mark.parametrize("number", slow_after(1, range(12), long_after=2))
def test_after_random_faults_one_copy_runs_and_no_fence_has_fallen(number, sim_seed):
    clusters = SimulatedClusters(sim_seed * 100 + number)
    watch = Watch()
    ticks = []

    async def tick(system, fence):
        watch.starts.append((system.node.name, fence))
        while True:
            ticks.append(fence)
            await asyncio.sleep(0.5)

    async def scenario():
        cluster = await clusters(TaskTally, nodes=3, tasks=[tick], swarm_s=30)
        await asyncio.sleep(30)
        await cluster.heal()
        await asyncio.sleep(15)
        ticks.clear()
        await asyncio.sleep(5)
        assert set(ticks) == {watch.starts[-1][1]}
        assert len(ticks) <= 11
        watch.check_fences()

    clusters.run(scenario())
