"""A run that waits in a loop does not replay its history in each round."""

import asyncio

import pytest

from actorkit import Limit, Rule, Run, workflow
from actorkit.workflow.per_node import parking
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


async def test_parked_runs_are_bounded_in_number_size_and_time(actor_system, monkeypatch):
    monkeypatch.setattr(parking, "_RUNS_MAX", 2)
    monkeypatch.setattr(parking, "_OUTCOMES_MAX", 130)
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
