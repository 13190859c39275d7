"""Starts and stops that overlap, are cancelled, or come from the node's own work."""

import asyncio
import threading
import types
from contextlib import suppress
from itertools import count

import pytest
from structlog.testing import capture_logs

from actorkit import Actor, ActorSystem, Event, PersistentActor, Run, State, applies, command, step, workflow
from actorkit.errors import ConfigurationError, JournalFailed
from actorkit.journal.memory import MemoryJournal
from tests.support.waiting import until


class Added(Event):
    amount: int


class Total(State):
    total: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.total += event.amount


class Meter(PersistentActor[Total, Added]):
    @command
    def add(self, amount: int) -> int:
        self.emit(Added(amount))
        return self.state.total


WORK = []
"""The function that the step awaits."""


@step
async def do_work() -> None:
    await WORK[-1]()


@workflow(name="life-cycle-job")
async def job(run: Run) -> str:
    await do_work()
    return "done"


class Gate:
    """Holds its callers until it is opened."""

    def __init__(self, *, is_open=False):
        self.entered = 0
        self.passed = 0
        self.opened = asyncio.Event()
        if is_open:
            self.opened.set()

    async def __call__(self):
        self.entered += 1
        await self.opened.wait()
        self.passed += 1


class GatedJournal(MemoryJournal):
    """Waits at a gate when it reads its features during the start, and at another when it closes."""

    def __init__(self):
        super().__init__()
        self.starting = Gate(is_open=True)
        self.closing = Gate(is_open=True)
        self.close_error = None

    async def features(self):
        await self.starting()
        return await super().features()

    async def close(self):
        await self.closing()
        await super().close()
        if self.close_error is not None:
            raise self.close_error


@pytest.fixture(autouse=True)
def no_work():
    yield
    WORK.clear()


async def is_waiting(task):
    """Return whether the task goes on for a minute of virtual time."""
    await asyncio.wait([task], timeout=60)
    return not task.done()


async def held_in_a_step(system):
    gate = Gate()
    WORK.append(gate)
    await system.get(job, "j").start()
    await until(lambda: gate.entered)
    return gate


async def test_a_second_stop_waits_for_the_running_step(actor_system):
    system = await actor_system()
    gate = await held_in_a_step(system)
    first = asyncio.create_task(system.stop())
    await until(lambda: not system.is_running)
    asyncio.get_running_loop().call_later(2, gate.opened.set)
    await system.stop()
    assert system.ready == "it has stopped"
    await first
    await system.start()
    assert await system.get(job, "j").result() == "done"
    assert gate.entered == 1


async def test_a_stop_that_times_out_goes_on(actor_system):
    system = await actor_system()
    gate = await held_in_a_step(system)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(system.stop(), 0.5)
    assert system.ready == "it is stopping"
    gate.opened.set()
    await until(lambda: system.ready == "it has stopped")
    assert gate.passed == 1


async def test_a_stop_that_is_cancelled_in_any_turn_is_finished_by_the_next(actor_system):
    system = await actor_system(Meter)
    for turns in count():
        await system.served()
        call = asyncio.ensure_future(system.get(Meter, "m").add(0))
        await asyncio.sleep(0)
        stopping = asyncio.create_task(system.stop())
        for _ in range(turns):
            await asyncio.sleep(0.001 * turns)
        was_running = stopping.cancel()
        await system.stop()
        assert system.ready == "it has stopped"
        assert await call == 0
        if not was_running:
            break
        await system.start()


async def test_a_block_that_is_cancelled_while_it_stops_waits_for_the_end(actor_system):
    system = await actor_system()
    await system.stop()
    gates = []

    async def serve():
        async with system:
            gates.append(await held_in_a_step(system))

    serving = asyncio.create_task(serve())
    await until(lambda: system.ready == "it is stopping")
    for _ in range(2):
        serving.cancel()
        await asyncio.wait([serving], timeout=1)
    assert not serving.done()
    gates[0].opened.set()
    await asyncio.wait([serving])
    assert serving.cancelled()
    assert system.ready == "it has stopped"
    assert gates[0].passed == 1


async def starting_again(actor_system):
    """Return a system that is held in its second start, its journal, and the task that starts it."""
    journal = GatedJournal()
    system = await actor_system(Meter, journal=journal)
    await system.stop()
    journal.starting = Gate()
    starting = asyncio.create_task(system.start())
    await until(lambda: journal.starting.entered)
    return system, journal, starting


async def test_a_start_is_refused_while_the_node_starts_or_stops(actor_system):
    system, journal, starting = await starting_again(actor_system)
    assert system.ready == "it is starting"
    with pytest.raises(ConfigurationError, match="ActorSystem is starting"):
        await system.start()
    journal.starting.opened.set()
    await starting
    assert await system.get(Meter, "m").add(1) == 1
    journal.closing = Gate()
    stopping = asyncio.create_task(system.stop())
    await until(lambda: journal.closing.entered)
    with pytest.raises(ConfigurationError, match="ActorSystem is stopping"):
        await system.start()
    journal.closing.opened.set()
    await stopping


@pytest.mark.parametrize("cancelled", ["nothing", "start", "stop"])
async def test_a_stop_during_the_start_leaves_the_node_stopped(actor_system, cancelled):
    system, journal, starting = await starting_again(actor_system)
    journal.closing = Gate(is_open=True)
    stopping = asyncio.create_task(system.stop())
    assert await is_waiting(stopping)
    if cancelled == "start":
        starting.cancel()
    elif cancelled == "stop":
        stopping.cancel()
    journal.starting.opened.set()
    await asyncio.wait([starting, stopping])
    if cancelled == "stop":
        await until(lambda: system.ready == "it has stopped")
    assert system.ready == "it has stopped"
    assert journal.closing.passed == 1


async def test_a_start_that_is_cancelled_twice_still_closes_the_journal(actor_system):
    system, journal, starting = await starting_again(actor_system)
    journal.closing = Gate()
    starting.cancel()
    await until(lambda: journal.closing.entered)
    starting.cancel()
    assert await is_waiting(starting)
    journal.closing.opened.set()
    await asyncio.wait([starting])
    assert starting.cancelled()
    assert journal.closing.passed == 1
    journal.starting.opened.set()
    await system.start()
    assert await system.get(Meter, "m").add(1) == 1


async def test_a_late_waiter_does_not_stop_the_next_incarnation(actor_system):
    system = await actor_system(Meter)

    async def restart():
        await system.stop()
        await system.start()

    await asyncio.gather(restart(), system.stop())
    assert await system.get(Meter, "m").add(1) == 1


@pytest.mark.parametrize("callers", [0, 2])
async def test_an_error_of_the_stop_reaches_every_caller_or_the_log(actor_system, callers):
    journal = GatedJournal()
    system = await actor_system(journal=journal)
    journal.close_error = OSError("The disk is gone.")
    with capture_logs() as logs:
        with suppress(TimeoutError):
            async with asyncio.timeout(0):
                await system.stop()
        errors = await asyncio.gather(*(system.stop() for _ in range(callers)), return_exceptions=True)
        await until(lambda: system.ready == "it has stopped")
    errors += [line["exc_info"] for line in logs if line["event"] == "task.crashed"]
    assert errors == [journal.close_error] * max(callers, 1)


@pytest.mark.parametrize("turns", [1, 3, 8])
def test_a_program_that_exits_during_the_stop_ends(turns):
    journal = GatedJournal()
    system = ActorSystem(journal, shards=2)

    async def main():
        await system.start()
        await system.get(Meter, "m").add(1)
        stopping = asyncio.create_task(system.stop())
        for _ in range(turns):
            await asyncio.sleep(0)
        assert not stopping.done()

    asyncio.run(main())
    assert system.ready == "it has stopped"
    assert journal.closing.passed == 1


async def test_a_stop_whose_task_is_cancelled_before_it_runs_is_made_up_for(actor_system):
    system = await actor_system()
    stopping = asyncio.create_task(system.stop())
    await asyncio.sleep(0)
    (closing,) = (task for task in asyncio.all_tasks() if task.get_name() == "actorkit.stop")
    closing.cancel()
    await stopping
    assert system.ready == "it has stopped"


class Buffer(Actor[int]):
    def __init__(self, system):
        self.system = system
        self.amount = 0

    def receive(self, message):
        self.amount += message

    async def stopped(self):
        await self.system.get(Meter, "m").add(self.amount)


async def test_plain_actors_stop_after_steps_and_before_entities(actor_system):
    system = await actor_system(Meter)
    buffer = system.spawn(lambda: Buffer(system))
    await buffer.ask(7)
    gate = Gate()

    async def work():
        await gate()
        await buffer.ask(3)

    WORK.append(work)
    await system.get(job, "j").start()
    await until(lambda: gate.entered)
    asyncio.get_running_loop().call_later(1, gate.opened.set)
    await system.stop()
    await system.start()
    assert await system.get(Meter, "m").add(0) == 10


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_plain_actor_flushes_on_a_node_that_has_just_started(actor_system, has_left):
    system = await actor_system(Meter)
    await system.spawn(lambda: Buffer(system)).ask(7)
    if has_left:
        await system.served()
        await system.leave()
    await system.stop()
    await system.start()
    assert await system.get(Meter, "m").add(0) == 7


async def test_a_plain_actor_can_stop_its_system(actor_system):
    system = await actor_system(Meter)

    class Stopper(Buffer):
        async def receive(self, message):
            await system.stop()
            self.amount += message

        async def stopped(self):
            await system.stop()
            await super().stopped()

    with capture_logs() as logs:
        await system.spawn(lambda: Stopper(system)).ask(7)
        await until(lambda: system.ready == "it has stopped", within_s=1)
    assert [line for line in logs if line["log_level"] in ("warning", "error")] == []
    await system.start()
    assert await system.get(Meter, "m").add(0) == 7


async def test_a_step_can_stop_its_system_and_is_not_repeated(actor_system):
    system = await actor_system()
    other = await actor_system()
    seen = []

    async def work():
        await other.stop()
        await system.stop()
        seen.append((other.ready, system.ready))

    WORK.append(work)
    await system.get(job, "j").start()
    await until(lambda: system.ready == "it has stopped", within_s=1)
    await system.start()
    assert await system.get(job, "j").result() == "done"
    assert seen == [("it has stopped", "it is stopping")]


async def test_the_cleanup_of_a_cluster_task_can_stop_the_system_too(actor_system):
    gate = Gate()
    totals = []

    async def consume(system, fence):
        try:
            await gate()
        finally:
            await system.stop()
            totals.append(await system.get(Meter, "m").add(1))

    system = await actor_system(Meter, tasks=[consume])
    await until(lambda: gate.entered)
    async with asyncio.timeout(1):
        await system.stop()
    assert totals == [1]


async def test_a_node_that_stops_after_a_fatal_error_starts_afresh():
    stops = []
    system = ActorSystem(shards=2, on_fatal=lambda _: stops.append(asyncio.create_task(system.stop())))
    for failures in (1, 2):
        async with system:
            await until(lambda: system.ready is None)
            system.region.services.fatal(JournalFailed("The disk is gone."))
            assert len(stops) == failures
        await stops[-1]


async def test_a_start_that_is_cancelled_in_any_turn_leaves_nothing_open(tmp_path):
    system = ActorSystem(f"sqlite:///{tmp_path}/meters.db", shards=2, operations="127.0.0.1:0")
    async with system:
        await system.get(Meter, "m").add(1)
    tasks = asyncio.all_tasks()
    threads = set(threading.enumerate())
    for steps in count(1):
        starting = asyncio.create_task(cancelled_at(steps, system.start()))
        await asyncio.wait([starting])
        if not starting.cancelled():
            break
        assert system.ready == "it has stopped"
        await until(lambda: asyncio.all_tasks() <= tasks)
        await until(lambda: set(threading.enumerate()) <= threads, f"threads end after step {steps}", within_s=10)
    assert await system.get(Meter, "m").add(1) == 2
    await system.stop()


@types.coroutine
def _cancelling(steps, coroutine):
    resume = coroutine.send
    value = None
    for number in count(1):
        try:
            awaited = resume(value)
        except StopIteration:
            return
        if number == steps:
            asyncio.current_task().cancel()
        try:
            value = yield awaited
            resume = coroutine.send
        except asyncio.CancelledError as error:
            value = error
            resume = coroutine.throw


async def cancelled_at(steps, coroutine):
    """Run a coroutine, and cancel its task in the wait with this number."""
    await _cancelling(steps, coroutine)
