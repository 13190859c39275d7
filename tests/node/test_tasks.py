"""The owner of background tasks, and the components that must recover when one of their tasks crashes."""

import asyncio
import gc
from itertools import pairwise

import pytest
from structlog.testing import capture_logs

from actorkit import Run, workflow
from actorkit._util.tasks import Tasks
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import StandbyState
from actorkit.testing.forwarding import ForwardingStore
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("actor_system")]  # the fixture gives virtual time


@pytest.fixture
def crashes():
    return []


@pytest.fixture
def tasks(crashes):
    return Tasks("job", lambda name, error: crashes.append((name, type(error))))


async def fail():
    raise OSError("no route to host")


async def wait_forever():
    await asyncio.Event().wait()


async def await_cancelled_future():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


async def test_a_task_that_raises_has_crashed(tasks, crashes):
    tasks.begin(fail())
    tasks.begin(fail(), "other")
    await tasks.wait()
    assert crashes == [("job", OSError), ("other", OSError)]


async def test_a_cancellation_that_nobody_requested_is_a_crash(tasks, crashes):
    tasks.begin(await_cancelled_future())
    await tasks.wait()
    assert crashes == [("job", asyncio.CancelledError)]


async def test_only_endless_work_must_not_return(tasks, crashes):
    tasks.begin(asyncio.sleep(1), "finite")
    tasks.begin_endless(asyncio.sleep(1), "endless")
    await tasks.wait()
    assert crashes == [("endless", RuntimeError)]


async def test_cancelling_all_tasks_as_asyncio_run_does_is_no_crash(tasks, crashes):
    before = asyncio.all_tasks()
    tasks.begin_endless(wait_forever())
    tasks.keep_running(wait_forever)
    for task in asyncio.all_tasks() - before:
        task.cancel()
    await tasks.wait()
    assert crashes == []
    assert asyncio.all_tasks() == before


async def test_restarts_back_off_up_to_a_limit_and_start_over_after_a_healthy_run(tasks, crashes):
    times_s = []

    async def work():
        times_s.append(asyncio.get_running_loop().time())
        if len(times_s) == 12:
            await asyncio.sleep(100)
        await fail()

    tasks.keep_running(work)
    await until(lambda: len(crashes) == 13, within_s=1000)
    await tasks.close()
    pauses_s = [later - earlier for earlier, later in pairwise(times_s)]
    assert pauses_s == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30, 30, 100.1], abs=0.01)


async def test_a_crash_during_the_shutdown_is_reported_and_not_restarted(tasks, crashes):
    starts = []

    async def work():
        starts.append(1)
        try:
            await wait_forever()
        finally:
            await fail()

    tasks.keep_running(work)
    await until(lambda: starts)
    await tasks.close()
    assert crashes == [("job", OSError)]
    assert len(starts) == 1


async def test_a_crash_just_before_the_shutdown_is_not_restarted(tasks, crashes):
    before = asyncio.all_tasks()
    tasks.keep_running(fail)
    await asyncio.sleep(0)
    assert crashes == []
    await tasks.close()
    assert crashes == [("job", OSError)]
    assert asyncio.all_tasks() == before


async def test_a_swallowed_cancellation_is_logged_and_repeated(tasks, crashes):
    started = asyncio.Event()

    async def work():
        started.set()
        try:
            await wait_forever()
        except asyncio.CancelledError:
            await wait_forever()

    task = tasks.begin(work())
    await started.wait()
    with capture_logs() as lines:
        await tasks.close()
    assert task.cancelled()
    assert [(line["event"], line["tasks"]) for line in lines] == [("task.still_running", ["job"])]
    assert crashes == []


async def test_a_task_that_begins_during_the_shutdown_is_cancelled_too(tasks):
    late = []
    first = tasks.begin(wait_forever())
    first.add_done_callback(lambda _: late.append(tasks.begin(wait_forever())))
    await tasks.close()
    assert late[0].cancelled()


async def test_a_task_that_only_its_owner_knows_is_not_collected_as_garbage(tasks):
    tasks.begin(wait_forever(), "unreferenced")
    await asyncio.sleep(0)
    gc.collect()
    assert await tasks.wait(1) == ["unreferenced"]
    await tasks.close()


class Broken(ForwardingStore):
    """A store that lets an ``OSError`` escape from the method ``broken``."""

    broken = ""
    errors = 0

    @property
    def standby(self):
        return self

    async def standby_state(self):
        self._check("standby_state")
        return StandbyState(required=True, connected=1)

    async def _forward(self, method, /, *args, **options):
        self._check(method)
        return await super()._forward(method, *args, **options)

    def _check(self, method):
        if method == self.broken:
            self.errors += 1
            raise OSError("no route to host")


@workflow
async def slow_greeting(run: Run) -> str:
    await asyncio.sleep(2)
    return "hello"


async def test_a_node_is_not_ready_while_its_standby_watch_keeps_crashing(actor_system):
    store = Broken(MemoryJournal())
    system = await actor_system(journal=store)
    await until(lambda: system.ready is None)
    with capture_logs() as lines:
        store.broken = "standby_state"
        await until(lambda: store.errors >= 2)
    assert "OSError" in system.ready
    assert {line["task"] for line in lines if line["event"] == "task.crashed"} == {"actorkit.standby"}
    store.broken = ""
    await until(lambda: system.ready is None)


async def test_a_run_continues_although_the_search_for_runs_has_crashed(actor_system):
    store = Broken(MemoryJournal())
    system = await actor_system(slow_greeting.runs, journal=store)
    await system.get(slow_greeting, "a").start()
    await system.stop()
    store.broken = "active_runs"
    system = await actor_system(slow_greeting.runs, journal=store)
    await until(lambda: store.errors)
    store.broken = ""
    await until(lambda: system.runner.begun)
    assert await system.get(slow_greeting, "a").result() == "hello"


async def test_a_node_reads_the_paused_workflows_again_after_any_error(actor_system):
    store = Broken(MemoryJournal())
    system = await actor_system(slow_greeting.runs, journal=store)
    await system.served()
    store.broken = "load_snapshots"
    system.runner.pauses.read()
    await until(lambda: store.errors >= 2)
    store.broken = ""
    await system.runner.pauses.change("slow_greeting", "an incident")
    assert system.runner.pauses.paused == {"slow_greeting": "an incident"}
