"""A step that calls another step."""

import asyncio
import gc
import inspect

import pytest

from actorkit import ActorSystem, Run, step, workflow
from tests.workflow.kit import assert_names, effects, no_effects, reaches, slow

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]


@step
def direct_mail(to: str) -> str:
    effects.append(to)
    return to


@step
def direct_sign_up(how: str) -> str:
    if how == "runs it":
        return asyncio.run(direct_mail("ann"))
    if how == "returns it":
        return direct_mail("ann")
    (direct_mail if how == "drops it" else direct_mail.options(key="k"))("ann")
    return "signed up"


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("how", ["drops it", "drops it with options"])
async def test_a_def_job_that_drops_the_call_of_a_step_is_held(actor_system, how):
    job = (await actor_system()).get(direct_sign_up, "1")
    await job.start(how)
    assert_names((await reaches(job, "held")).why, "direct_sign_up", "direct_mail", "asyncio.run")
    assert effects == []
    gc.collect()


@pytest.mark.parametrize("how", ["runs it", "returns it"])
def test_a_def_job_can_run_another_step(how):
    async def main():
        async with asyncio.timeout(30), ActorSystem("memory://") as system:
            return await system.get(direct_sign_up, "1")(how)

    assert asyncio.run(main()) == "ann"
    assert effects == ["ann"]


def test_frameworks_can_tell_that_a_step_must_be_awaited():
    assert inspect.iscoroutinefunction(direct_mail.__call__)
    assert inspect.iscoroutinefunction(direct_mail.options(key="k").__call__)


async def collect():
    items = []

    @step
    async def add() -> None:
        await asyncio.sleep(5)
        items.append(1)

    await asyncio.gather(add(), slow("other", 1))


@workflow(name="direct-local-step")
async def with_a_helper(run: Run) -> None:
    await collect()


async def test_a_helpers_step_that_changes_its_variable_beside_another_step_holds_the_run(actor_system):
    run = (await actor_system()).get(with_a_helper, "1")
    await run.start()
    assert_names((await reaches(run, "held")).why, "`items`")
