"""A run that waits in a loop does not replay its history in each round."""

import asyncio
import gc
import tracemalloc

import pytest

from actorkit import Limit, Rule, Run, step, workflow
from actorkit.workflow.per_node import parking
from tests.support.waiting import until
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, take_back  # noqa: F401

pytestmark = pytest.mark.thorough


mail = Limit("parking-mail", total=Rule(per_second=5))
replays = []


@pytest.fixture(autouse=True)
def no_replays():
    replays.clear()


@workflow(name="parking-child")
async def child(run: Run) -> None:
    await asyncio.sleep(8)


@workflow(name="parking-loop")
async def loop(run: Run, waits_for: str, count: int) -> int:
    replays.append(run.id)
    for number in range(count):
        run.publish(number)
        if waits_for == "permit":
            async with mail(run):
                pass
        elif waits_for == "timer":
            await asyncio.sleep(8)
        elif waits_for == "child":
            await run.get(child, f"{run.id}-{number}")()
        else:
            await run.wait(Approval)
        await run.do(act(str(number)), undo=take_back(str(number)))
    return count


@pytest.mark.parametrize("waits_for", ["permit", "timer", "child", "signal"])
async def test_the_number_of_replays_does_not_grow_with_the_length_of_a_loop(actor_system, waits_for):
    for count in (20, 40):
        system = await actor_system()
        run = system.get(loop, str(count))
        await run.start(waits_for, count)
        for _ in range(count * (waits_for == "signal")):
            await reaches(run, "waiting")
            await run.signal(Approval())
        assert await run.result() == count
        assert [part.value async for part in run.parts()] == list(range(count))
    assert effects == [*map(str, range(20)), *map(str, range(40))]
    assert 1 < replays.count("40") == replays.count("20") <= 17
    assert len(system.runner.services.parking) == 0


async def parked(system, id, rounds=20):
    run = system.get(loop, id)
    await run.start("signal", rounds + 1)
    await asyncio.gather(*(run.signal(Approval()) for _ in range(rounds)))
    await asyncio.sleep(1)
    assert (await run.status()).phase == "waiting"
    return run


async def test_a_parked_run_keeps_its_compensations(actor_system):
    system = await actor_system()
    run = await parked(system, "r")
    replays.clear()
    await run.cancel()
    await reaches(run, "refused")
    assert (replays, effects[20:]) == ([], [f"not {number}" for number in reversed(range(20))])


async def test_a_parked_execution_is_not_used_for_another_history(actor_system):
    run = await parked(await actor_system(), "r")
    await run.terminate()
    await run.replace("timer", 1)
    assert await run.result() == 1


async def test_parked_runs_are_bounded_in_size_and_time(actor_system, monkeypatch):
    monkeypatch.setattr(parking, "_MAX_BYTES", 220_000)
    monkeypatch.setattr(parking, "_PARKED_MAX_S", 200)
    system = await actor_system()
    kept = system.runner.services.parking
    runs = [await parked(system, id) for id in "abc"]
    assert list(kept._entries) == ["parking-loop/a", "parking-loop/b"]
    await asyncio.sleep(60)
    runs.append(await parked(system, "large", 50))
    assert list(kept._entries) == ["parking-loop/large"]
    await asyncio.sleep(200)
    assert len(kept) == 0
    for run in runs:
        await run.signal(Approval())
    assert [await run.result() for run in runs] == [21, 21, 21, 51]


@step
async def text(size: int) -> str:
    return "x" * size


@workflow(name="parking-collector")
async def collector(run: Run, given: str, sizes: list[int], has_undo: bool = False) -> int:
    replays.append(run.id)
    kept = [given]
    for size in sizes:
        kept.append(await run.do(text(size), undo=take_back("text") if has_undo else None))  # noqa: PERF401
    await run.wait(Approval)
    return sum(map(len, kept))


async def test_more_than_a_thousand_small_runs_wake_without_a_replay(actor_system):
    system = await actor_system()
    system.runner.services.parking.outcomes_min = 0
    runs = [system.get(collector, str(number)) for number in range(1_200)]
    await asyncio.gather(*(run.start("", [1]) for run in runs))
    await until(lambda: len(system.runner.services.parking) == len(runs))
    replays.clear()
    await asyncio.gather(*(run.signal(Approval()) for run in runs))
    assert {await run.result() for run in runs} == {1}
    assert replays == []


@pytest.mark.parametrize(
    ("arguments", "limit_bytes"),
    [
        (("", [1] * 32), 100_000),
        (("x" * 200_000, [1] * 32), 1_000_000),
        (("", [6_000] * 32), 1_000_000),
        (("", [1] * 50, True), 1_000_000),
    ],
    ids=["small", "argument", "results", "compensations"],
)
async def test_the_cache_holds_about_as_much_memory_as_its_limit(actor_system, monkeypatch, arguments, limit_bytes):
    monkeypatch.setattr(parking, "_MAX_BYTES", limit_bytes)
    monkeypatch.setattr(parking, "_RUN_MAX_BYTES", limit_bytes)
    system = await actor_system()
    tracemalloc.start()
    try:
        for number in range(12):
            run = system.get(collector, str(number))
            await run.start(*arguments)
            await reaches(run, "waiting")
        gc.collect()
        before, _ = tracemalloc.get_traced_memory()
        system.runner.services.parking.close()
        gc.collect()
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert limit_bytes / 4 < before - after < limit_bytes * 1.5


async def test_a_run_that_has_received_more_than_the_limit_is_still_cached(actor_system, monkeypatch):
    monkeypatch.setattr(parking, "_MAX_BYTES", 800_000)
    monkeypatch.setattr(parking, "_RUN_MAX_BYTES", 100_000)
    system = await actor_system()
    run = system.get(collector, "r")
    await run.start("", [30_000] * 32)
    await reaches(run, "waiting")
    await until(lambda: len(system.runner.services.parking) == 1)
    await run.signal(Approval())
    assert await run.result() == 960_000
    assert replays == ["r"]
