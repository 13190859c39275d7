"""Situations that users of other workflow engines have reported as bugs."""

import asyncio
from dataclasses import dataclass
from unittest.mock import patch

import pytest

from actorkit import Rejected, Run, StepFailed, step, workflow
from actorkit.errors import JournalUnavailable, RunCancelled

pytestmark = pytest.mark.thorough

HOUR_S = 3600

done = []


@pytest.fixture(autouse=True)
def nothing_done():
    done.clear()


@dataclass
class Yes:
    number: int = 0


@dataclass
class No:
    pass


@step
async def perform(name: str, seconds: float = 0.0) -> str:
    await asyncio.sleep(seconds)
    done.append(name)
    return name


async def restarted(actor_system, system):
    await system.stop()
    return await actor_system(journal=system.store)


@workflow(name="everyday-batches")
async def batches(run: Run, total: int, rounds: int) -> int:
    total += (await asyncio.wait_for(run.wait(Yes), HOUR_S)).number
    if rounds > 1:
        run.again(batches, total, rounds - 1)
    return total


async def test_a_burst_of_signals_survives_again_and_ends_each_timed_wait_at_once(actor_system):
    run = (await actor_system()).get(batches, "r")
    await run.start(0, 50)
    await asyncio.gather(*(run.signal(Yes(number)) for number in range(50)))
    assert await run.result() == sum(range(50))
    assert actor_system.loop.now_s < 60


async def test_an_uncaught_timeout_ends_the_run_and_does_not_hold_it(actor_system):
    run = (await actor_system()).get(batches, "r")
    with pytest.raises(RunCancelled):
        await run(0, 1)
    assert (await run.status()).phase == "refused"


@workflow(name="everyday-either")
async def either(run: Run) -> list[str]:
    answers = []
    for _ in range(4):
        waits = [asyncio.create_task(run.wait(Yes)), asyncio.create_task(run.wait(No))]
        ended, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        answers += [type(task.result()).__name__ for task in ended]
    return answers


@pytest.mark.parametrize("pause_s", [0, 60])
async def test_a_loop_that_waits_for_either_of_two_signals_gets_all_in_order(actor_system, pause_s):
    run = (await actor_system()).get(either, "r")
    await run.start()
    for signal in (No(), Yes(), Yes(), No()):
        await run.signal(signal)
        await asyncio.sleep(pause_s)
    assert await run.result() == ["No", "Yes", "Yes", "No"]


@workflow(name="everyday-workers")
async def workers(run: Run) -> list[str]:
    limit, lock, results = asyncio.Semaphore(3), asyncio.Lock(), asyncio.Queue()

    async def work(number):
        async with limit:
            name = await perform(f"job {number}", 10 + number % 4)
        async with lock:
            await results.put(await perform(f"report {name}", 1))

    ended, _ = await asyncio.wait([asyncio.create_task(work(number)) for number in range(12)])
    for task in ended:
        await perform(f"audit {task.get_coro().__name__} {results.qsize()} {await results.get()}")
    await run.wait(Yes)
    return sorted(done)


async def test_semaphores_locks_queues_and_sets_of_tasks_replay(actor_system):
    system = await actor_system()
    await system.get(workers, "r").start()
    for _ in range(3):
        await asyncio.sleep(20.5)
        system = await restarted(actor_system, system)
    await system.get(workers, "r").signal(Yes())
    performed = await system.get(workers, "r").result()
    assert len(performed) == len(set(performed)) == 36


@workflow(name="everyday-nap")
async def nap(run: Run, seconds: float) -> str:
    await perform("before")
    await asyncio.sleep(seconds)
    return await perform("after")


async def test_a_cancellation_stops_a_run_that_sleeps_after_a_restart(actor_system):
    system = await actor_system()
    await system.get(nap, "r").start(HOUR_S)
    await asyncio.sleep(60)
    system = await restarted(actor_system, system)
    await system.get(nap, "r").cancel()
    with pytest.raises(RunCancelled):
        await asyncio.wait_for(system.get(nap, "r").result(), 10)
    await asyncio.sleep(2 * HOUR_S)
    assert done == ["before"]


async def test_a_caller_that_disconnects_leaves_the_run_and_other_callers_alone(actor_system):
    run = (await actor_system()).get(nap, "r")
    gone, staying = asyncio.create_task(run(60)), asyncio.create_task(run(60))
    await asyncio.sleep(1)
    gone.cancel()
    assert await staying == "after"
    assert done == ["before", "after"]


@workflow(name="everyday-parent")
async def parent(run: Run) -> str:
    try:
        return await run.get(nap, "child")(HOUR_S)
    except Rejected as rejection:
        return await perform(f"fallback after {type(rejection).__name__}")


@pytest.mark.parametrize(("action", "error"), [("cancel", "RunCancelled"), ("terminate", "RunTerminated")])
async def test_a_child_that_an_operator_ends_does_not_cancel_its_parent(actor_system, action, error):
    system = await actor_system()
    await system.get(parent, "r").start()
    await asyncio.sleep(60)
    await getattr(system.get(nap, "child"), action)()
    assert await asyncio.wait_for(system.get(parent, "r").result(), 10) == f"fallback after {error}"


@step(attempts=12)
async def unreliable() -> None:
    done.append("attempt")
    raise ConnectionError("503 for url https://llm.internal/v1?key=secret")


@workflow(name="everyday-retries")
async def retries(run: Run) -> None:
    await unreliable()


async def test_a_restart_between_two_attempts_leaves_the_remaining_ones(actor_system):
    system = await actor_system()
    await system.get(retries, "r").start()
    await asyncio.sleep(8)
    assert 1 < len(done) < 12
    run = (await restarted(actor_system, system)).get(retries, "r")
    with pytest.raises(StepFailed):
        await run.result()
    assert len(done) == 12
    assert "key=secret" in (await run.status()).why


@workflow(name="everyday-long-step")
async def long_step(run: Run, firsts: int) -> str:
    for _ in range(firsts):
        await perform("first")
    return await perform("second", 60)


@pytest.mark.parametrize("read", ["active_runs", "read_starts", "read_events"])
async def test_a_store_that_fails_during_recovery_strands_no_run(actor_system, read):
    firsts = 40 if read == "read_events" else 1  # Short histories share a call of read_starts.
    system = await actor_system()
    for number in range(20):
        await system.get(long_step, f"r{number}").start(firsts)
    await asyncio.sleep(10)
    await system.stop()
    with patch.object(system.store, read, side_effect=JournalUnavailable("the server is restarting")) as failing:
        system = await actor_system(journal=system.store)
        await asyncio.sleep(5)
    assert failing.called
    await asyncio.sleep(120)
    assert len([run async for run in system.runs(long_step, phase="done")]) == 20
    assert sorted(done) == ["first"] * 20 * firsts + ["second"] * 20
