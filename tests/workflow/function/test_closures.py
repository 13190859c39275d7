"""``Run.step`` and ``current_run``: what libraries build on."""

from contextvars import ContextVar

import pytest

from actorkit import Run, StepFailed, current_run, in_workflow, step_key, workflow
from tests.workflow.kit import Approval, assert_names, effects, no_effects, reaches, restarted

__all__ = ["no_effects"]

language = ContextVar("language", default="")


async def greet(name):
    async def body():
        effects.append((name, language.get(), in_workflow(), bool(step_key())))
        return Approval(name)

    return await current_run().step("greet", body, returns=Approval, about=name)


names = ["ann"]


@workflow(name="closures-greet")
async def greeting(run: Run) -> str:
    assert current_run() is run
    assert in_workflow()
    language.set("de")
    first = await greet(names[0])
    await run.wait(Approval)
    return f"{first.by} {(await greet('bob')).by}"


async def test_a_closure_runs_once_with_the_context_variables_of_the_workflow(actor_system):
    system = await actor_system()
    await system.get(greeting, "r").start()
    await reaches(system.get(greeting, "r"), "waiting")
    run = (await restarted(actor_system, system)).get(greeting, "r")
    await run.signal(Approval())
    assert await run.result() == "ann bob"
    assert effects == [("ann", "de", False, True), ("bob", "de", False, True)]


async def test_another_about_on_replay_holds_the_run(actor_system, monkeypatch):
    run = (await actor_system()).get(greeting, "r")
    await run.start()
    await reaches(run, "waiting")
    monkeypatch.setitem(globals(), "names", ["eve"])
    await run.signal(Approval())
    assert_names((await reaches(run, "held")).why, "Non-determinism", "greet#1", "other arguments")


@workflow(name="closures-failing")
async def failing(run: Run) -> None:
    async def body():
        effects.append("tried")
        raise OSError("down")

    await run.step("time", body, attempts=2)


async def test_a_closure_is_retried_as_a_step_is(actor_system):
    with pytest.raises(StepFailed, match=r"^time .*2 times"):
        await (await actor_system()).get(failing, "r")()
    assert effects == ["tried"] * 2


def test_there_is_no_current_run_outside_of_a_workflow():
    assert not in_workflow()
    with pytest.raises(RuntimeError, match=r"current_run\(\).*outside"):
        current_run()
