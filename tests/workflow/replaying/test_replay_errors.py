"""An error during a replay is reported as that error, not as non-determinism."""

import asyncio

import pytest

from actorkit import Run, workflow
from actorkit.workflow.function.deterministic_loop import DeterministicLoop
from actorkit.workflow.steps import StepFunction
from tests.workflow.kit import act, effects, no_effects, reaches, restarted  # noqa: F401

pytestmark = pytest.mark.thorough


@workflow
async def in_a_row(run: Run) -> str:
    return await act("a") + await run.wait(str)


@workflow
async def after_a_sleep(run: Run) -> str:
    await asyncio.gather(act("a"), asyncio.sleep(1))
    return "a" + await run.wait(str)


@workflow
async def in_a_task(run: Run) -> str:
    await asyncio.gather(act("a"), return_exceptions=True)
    return "a" + await run.wait(str)


def broken(*_):
    raise RuntimeError("a fault inside actorkit")


@pytest.mark.parametrize("function", [in_a_row, after_a_sleep, in_a_task])
@pytest.mark.parametrize("place", ["the loop", "a step call"])
async def test_an_internal_error_is_named_and_the_run_goes_on_once_it_is_fixed(actor_system, function, place):
    async def broken_call(*_):
        broken()

    system = await actor_system()
    await system.get(function, "r").start()
    await reaches(system.get(function, "r"), "waiting")
    system = await restarted(actor_system, system)
    run = system.get(function, "r")
    with pytest.MonkeyPatch.context() as patch:
        if place == "the loop":
            patch.setattr(DeterministicLoop, "run_until_waiting", broken)
        else:
            patch.setattr(StepFunction, "__call__", broken_call)
        await run.signal("b")
        why = (await reaches(run, "held")).why
    assert "RuntimeError: a fault inside actorkit" in why
    assert "determinis" not in why
    system = await restarted(actor_system, system)
    assert await system.get(function, "r").result() == "ab"
    assert effects == ["a"]
