"""Every way in which a step can end, and steps that the function abandons."""

import asyncio
import sys
from typing import Any

import pytest

from actorkit import Rejected, Run, RunCancelled, StepFailed, step, workflow
from actorkit.testing import ActorSystems
from tests.workflow.kit import (
    act,
    assert_names,
    crashed,
    effects,
    no_effects,
    reaches,
    restarted,
    settings,
    slow,
    take_back,
)

__all__ = ["no_effects"]


@step(attempts=3)
async def odd(how: str) -> list[Any]:
    effects.append(how)
    deep = []
    match how:
        case "library cancels":
            shared = asyncio.create_task(asyncio.sleep(10))
            shared.cancel()
            await shared
        case "cancels itself":
            asyncio.current_task().cancel()
            await asyncio.sleep(1)
        case "odd text":
            raise OSError("\0\udc80")
        case "hangs":
            await asyncio.sleep(1000)
        case "too large":
            return [bytes(1_200_000)]
        case "wrong type":
            return 17
        case "too deep":
            for _ in range(5_000):
                deep = [deep]
        case "odd rejection":
            raise Rejected("declined", cause=OSError("402"))
        case "large rejection":
            raise Rejected("no" * 600_000)
    return deep


@workflow(name="steps-odd")
async def odd_run(run: Run, how: str) -> None:
    await odd(how)


@pytest.mark.parametrize("how", ["library cancels", "cancels itself", "odd text"])
async def test_any_error_in_a_step_is_a_failed_attempt(actor_system, how):
    with pytest.raises(StepFailed, match="failed 3 times"):
        await (await actor_system()).get(odd_run, "r")(how)
    assert effects == [how] * 3


@pytest.mark.parametrize("how", ["too large", "wrong type", "too deep", "odd rejection", "large rejection"])
async def test_an_outcome_that_cannot_be_stored_holds_the_run_after_one_attempt(actor_system, how):
    run = (await actor_system()).get(odd_run, "r")
    await run.start(how)
    await asyncio.sleep(100)
    status = await run.status()
    assert (status.phase, status.step, status.attempt, effects) == ("held", "odd", 1, [how])
    assert_names(status.why, "odd#1", "cannot be stored")
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert effects == [how]


@workflow(name="steps-deep")
async def deep_run(run: Run) -> list[Any]:
    deep = []
    for _ in range(5_000):
        deep = [deep]
    return deep


async def test_a_result_that_is_nested_too_deeply_holds_the_run(actor_system):
    run = (await actor_system()).get(deep_run, "r")
    await run.start()
    assert "cannot be stored" in (await reaches(run, "held")).why


async def test_attempts_count_across_crashes_and_one_interruption_is_free(actor_system):
    system = await actor_system()
    await system.get(odd_run, "r").start("hangs")
    for _ in range(6):
        await asyncio.sleep(10)
        system = await crashed(actor_system, system)
    with pytest.raises(StepFailed, match="interrupted 4 times"):
        await system.get(odd_run, "r").result()
    assert effects == ["hangs"] * 4


@step
async def flaky() -> None:
    effects.append("tried")
    await asyncio.sleep(10)
    raise ConnectionError("503")


@workflow(name="steps-fallback")
async def fallback(run: Run, limit_s: float) -> None:
    try:
        async with asyncio.timeout(limit_s):
            await flaky()
    except TimeoutError:
        await act("fallback")
    await asyncio.sleep(1000)


async def test_status_shows_the_step_its_attempt_and_its_last_error(actor_system):
    system = await actor_system(settings=settings(stop_timeout_s=0))
    await system.get(fallback, "r").start(1000)

    async def shown(after_s):
        await asyncio.sleep(after_s)
        status = await system.get(fallback, "r").status()
        return status.phase, status.step, status.attempt, status.error

    assert await shown(0.1) == ("running", "flaky", 1, "")
    assert await shown(15) == ("running", "flaky", 2, "ConnectionError: 503")
    assert await shown(20) == ("running", "flaky", 4, "ConnectionError: 503")
    system = await restarted(actor_system, system)
    assert await shown(2) == ("running", "flaky", 4, "ConnectionError: 503")


@pytest.mark.parametrize("limit_s", [5, 10.01], ids=["during an attempt", "between attempts"])
async def test_a_step_that_timed_out_is_not_tried_again_even_after_a_restart(actor_system, limit_s):
    system = await actor_system()
    await system.get(fallback, "r").start(limit_s)
    await asyncio.sleep(100)
    system = await restarted(actor_system, system)
    await system.get(fallback, "r").result()
    assert effects == ["tried", "fallback"]


@workflow(name="steps-race")
async def race(run: Run, needs_result: bool) -> None:
    loser = asyncio.create_task(run.do(slow("loser", 100), undo=take_back if needs_result else take_back("loser")))
    await slow("winner", 1)
    loser.cancel()


async def test_the_loser_of_a_race_is_cancelled_and_then_compensated(actor_system):
    await (await actor_system()).get(race, "r")(needs_result=False)
    assert effects == ["winner", "loser cancelled", "not loser"]


async def test_an_abandoned_step_goes_on_if_its_compensation_needs_the_result(actor_system):
    run = (await actor_system()).get(race, "r")
    await run.start(needs_result=True)
    await asyncio.sleep(50)
    assert_names((await run.status()).why, "slow#2", "abandoned", "compensation")
    await run.result()
    assert effects == ["winner", "loser", "not loser"]


@workflow(name="steps-many")
async def many(run: Run, count: int, seconds: float) -> int:
    async def branch(number):
        await run.do(slow(str(number), seconds), undo=take_back(str(number)))
        await act("second")

    return len(await asyncio.gather(*map(branch, range(count))))


async def test_cancelling_a_run_stops_its_steps_and_frees_their_slots(actor_system):
    system = await actor_system(settings=settings(functions_max=2))
    run = system.get(many, "r")
    await run.start(3, 100)
    await asyncio.sleep(1)
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    assert effects == ["0 cancelled", "1 cancelled", "not 2", "not 1", "not 0"]
    assert await system.get(many, "other")(5, 1) == 5


@pytest.mark.parametrize("name", ["time", "cancelled", "signal Approval", "a/b.c#1", "\0\n", "x" * 5_000])
async def test_any_step_name_is_safe(actor_system, name):
    @step(name=name)
    async def named() -> int:
        return 7

    @workflow(name=f"steps-named-{len(name)}")
    async def flow(run: Run) -> int:
        number = await named()
        await asyncio.sleep(100)
        return number

    assert await (await actor_system(flow.runs)).get(flow, "r")() == 7


def calls_for(count):
    """Counts function calls, which unlike time is the same on a busy machine."""
    systems, calls = ActorSystems(), [0]

    def note(*_):
        calls[0] += 1

    async def main():
        system = await systems(settings=settings(functions_max=50))
        sys.setprofile(note)
        try:
            assert await system.get(many, "r")(count, 0) == count
        finally:
            sys.setprofile(None)

    systems.run(main())
    return calls[0]


@pytest.mark.thorough
@pytest.mark.parametrize("count", [60, pytest.param(1_000, marks=pytest.mark.long)])
def test_ten_times_as_many_parallel_steps_cost_at_most_twelve_times_as_much(count):
    assert calls_for(10 * count) <= 12 * calls_for(count)
