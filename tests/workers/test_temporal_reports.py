"""Situations from bug reports on Temporal's activities and task queues, on virtual time."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from actorkit import Rule, Run, RunCancelled, StepFailed, Worker, Workers, last_progress, progress, step, workflow
from actorkit.testing import faked
from actorkit.workers.listing import read_pool

pytestmark = pytest.mark.thorough

NAME = "reported-pool"
pool = Workers(NAME)
log = []


@pytest.fixture(autouse=True)
def fresh():
    log.clear()
    Workers(NAME)


@step(on=pool, attempts=3, timeout_s=60)
async def tr_work(name: str, seconds: float = 0) -> str:
    log.append(name)
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        await asyncio.sleep(0.5)
        log.append(f"{name} stopped")
        raise
    return name


@step(on=pool, attempts=1)
async def tr_once(seconds: float) -> None:
    log.append("once")
    await asyncio.sleep(seconds)


@workflow
async def tr_leaves(run: Run, how: str) -> None:
    if how == "second history":
        return
    await tr_work("first")
    task = asyncio.ensure_future(tr_work("long", 50))
    await asyncio.sleep(10)
    if how == "again":
        run.again(tr_leaves, "second history")
    elif how == "cancels":
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
    elif how != "returns":
        await task


@workflow
async def tr_branches(run: Run) -> None:
    try:
        await asyncio.gather(tr_work("a", 50), tr_work("b", 50), run.get(tr_work, run.id)("child", 50))
    finally:
        await tr_work("cleanup")


@workflow
async def tr_oversized(run: Run, size: int) -> int:
    return len(await tr_work("x" * size))


@asynccontextmanager
async def serving(system, **options):
    """Run a worker with one slot. Afterwards no ticket may be left."""
    async with asyncio.timeout(1_000), Worker(system, {NAME: 1}, **options):
        yield system
        await asyncio.sleep(10)
        status = await read_pool(system.store, NAME)
        assert (status.running, status.waiting) == (0, 0)


@pytest.mark.parametrize("end", ["error", "timeout", "shutdown"])
async def test_the_next_attempt_gets_the_very_last_progress(actor_system, end):
    """https://github.com/temporalio/sdk-java/issues/1965 and https://github.com/temporalio/sdk-go/issues/521"""

    async def counting(name, seconds):
        if last_progress():
            return last_progress()
        progress("first")
        await asyncio.sleep({"error": 0, "timeout": 59.999, "shutdown": 0.999}[end])
        progress("last")
        await asyncio.sleep(0 if end == "error" else 100)
        raise OSError

    system = await actor_system()
    with faked(tr_work, by=counting):
        async with Worker(system, {NAME: 1}, grace_s=0):
            await asyncio.sleep(1)
            await system.get(tr_work, "a").start("a")
            await asyncio.sleep(1 if end == "shutdown" else 70)
        await system.stop()
        async with serving(await actor_system(journal=system.store)) as system:
            assert await system.get(tr_work, "a").result() == "last"


@pytest.mark.parametrize(("grace_s", "starts"), [(20, 1), (1, 4), (0, 4)])
async def test_an_exit_right_after_the_shutdown_loses_no_result_and_no_attempt(actor_system, grace_s, starts):
    """https://github.com/temporalio/sdk-python/issues/368"""
    journal = None
    for _ in range(3):
        system = await actor_system(journal=journal)
        async with Worker(system, {NAME: 1}, grace_s=grace_s):
            await system.get(tr_once, "a").start(10)
            await asyncio.sleep(3)
        await system.stop()
        journal = system.store
    async with serving(await actor_system(journal=journal)) as system:
        await system.get(tr_once, "a").result()
    assert len(log) == starts


async def test_time_in_the_queue_is_no_part_of_the_timeout(actor_system):
    """https://github.com/temporalio/sdk-python/issues/1168"""
    async with serving(await actor_system()) as system:
        await asyncio.gather(*(system.get(tr_work, id)(id, 59) for id in "abc"))
    assert sorted(log) == [*"abc"]


@pytest.mark.parametrize("how", ["cancel", "terminate"])
async def test_abandoned_steps_in_the_queue_use_none_of_the_rate(actor_system, how):
    """https://github.com/temporalio/temporal/issues/3145"""
    Workers(NAME, total=Rule(per_second=0.1))
    async with serving(await actor_system()) as system:
        for id in "abcdz":
            await system.get(tr_work, id).start(id)
            await asyncio.sleep(0.1)
        for id in "bcd":
            await getattr(system.get(tr_work, id), how)()
        await asyncio.sleep(11)
        assert log == ["a", "z"]


@pytest.mark.parametrize("how", ["cancels", "returns", "again", "terminated", "replaced"])
async def test_a_step_without_heartbeats_stops_however_its_run_leaves_it(actor_system, how):
    """https://github.com/temporalio/sdk-python/issues/700 and https://github.com/temporalio/temporal/pull/10047"""
    async with serving(await actor_system()) as system:
        await (run := system.get(tr_leaves, "a")).start(how)
        await asyncio.sleep(9)
        if how == "terminated":
            await run.terminate()
            await asyncio.sleep(3)
        else:
            if how == "replaced":
                await run.replace("second history")
            await run.result()
        assert log == ["first", "long", "long stopped"]


@pytest.mark.parametrize("after_s", [0.001, 1, 30, 50, 75])
async def test_a_cancellation_ends_running_queued_and_child_steps_and_runs_the_cleanup(actor_system, after_s):
    """https://github.com/temporalio/sdk-python/issues/1751 and https://github.com/temporalio/temporal/issues/1359"""
    async with serving(await actor_system()) as system:
        await (run := system.get(tr_branches, "a")).start()
        await asyncio.sleep(after_s)
        await run.cancel()
        with pytest.raises(RunCancelled):
            await asyncio.wait_for(run.result(), 5)
    assert (log[-1], len(set(log))) == ("cleanup", len(log))


async def test_a_step_that_swallows_its_timeout_does_not_keep_the_slot(actor_system):
    """https://github.com/temporalio/sdk-python/issues/1648 and https://github.com/temporalio/sdk-ruby/issues/518"""

    async def stubborn(name, seconds):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(5_000)
        await asyncio.sleep(5_000)

    async with serving(await actor_system()) as system:
        with faked(tr_work, by=stubborn), pytest.raises(StepFailed, match="timeout_s"):
            await system.get(tr_work, "a")("a")
        assert await system.get(tr_work, "b")("b") == "b"


async def is_held_for_its_size(run):
    await asyncio.sleep(10)
    status = await run.status()
    assert (status.phase, "tr_work" in status.why, "too large" in status.why) == ("held", True, True)


async def test_an_oversized_argument_names_its_step_and_is_not_retried(actor_system):
    """https://github.com/temporalio/temporal/issues/6896 and https://github.com/pydantic/pydantic-ai/issues/7164"""
    async with serving(await actor_system()) as system:
        await (run := system.get(tr_oversized, "a")).start(2_000_000)
        await is_held_for_its_size(run)
        assert not log
        assert await system.get(tr_oversized, "b")(990_000) == 990_000


async def test_an_oversized_result_names_its_step_and_is_not_retried(actor_system):
    """https://github.com/pydantic/pydantic-ai/pull/7157"""

    async def oversized(name, seconds):
        log.append("oversized")
        return "x" * 2_000_000

    async with serving(await actor_system()) as system:
        with faked(tr_work, by=oversized):
            await (job := system.get(tr_work, "a")).start("a")
            await is_held_for_its_size(job)
    assert log == ["oversized"]


async def test_a_worker_that_cannot_reach_its_pool_still_stops(actor_system):
    """https://github.com/temporalio/sdk-python/issues/459"""
    system = await actor_system()
    async with asyncio.timeout(30), Worker(system, {NAME: 1}, grace_s=5):
        await system.get(tr_work, "a").start("a", 50)
        await asyncio.sleep(1)
        await system.stop()
    assert log == ["a", "a stopped"]
