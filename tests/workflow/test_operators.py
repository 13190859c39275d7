"""The ways out for an operator: terminate, close and rewind."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import Rejected, Run, RunTerminated, step, step_key, workflow
from tests.workflow.kit import Approval, act, assert_names, effects, no_effects, reaches, restarted, slow, take_back
from tests.workflow.plans import Purse

__all__ = ["no_effects"]


@workflow(name="operators-trip")
async def trip(run: Run, phase: str) -> None:
    purse = run.get(Purse, "ann")
    await run.do(purse.take("fare", 1), undo=purse.give_back)
    await run.do(act("hotel"), undo=take_back("hotel"))
    if phase == "held":
        raise KeyError("a defect")
    await (slow("flight", 1000) if phase == "running" else run.wait(Approval))


@pytest.mark.parametrize("phase", ["running", "waiting", "held"])
async def test_terminate_ends_a_run_without_its_code_and_lists_the_compensations(actor_system, phase):
    system = await actor_system(Purse)
    run = system.get(trip, "r")
    await run.start(phase)
    await asyncio.sleep(0.5)
    assert (await run.status()).phase == phase
    assert await run.terminate("a test") == ["take_back for act#1", "purse/ann.give_back for purse/ann.take#1"]
    with pytest.raises(RunTerminated, match="a test"):
        await run.result()
    await asyncio.sleep(2000)
    assert effects == ["hotel"] + ["flight cancelled"] * (phase == "running")
    [row] = await system.store.read_runs("operators-trip", "stuck", limit=9)
    assert_names(row.why, "act#1", "take_back", "not run")
    assert system.runner.under_way == 0
    with pytest.raises(Rejected, match="stuck"):
        await run.terminate()


@workflow(name="operators-stay", keep=timedelta(hours=1))
async def stay(run: Run) -> None:
    await run.do(act("hotel"), undo=take_back("hotel"))
    await run.wait(Approval)


async def test_a_closed_run_is_refused_lends_no_steps_to_a_fork_and_expires(actor_system):
    system = await actor_system()
    run = system.get(stay, "r")
    await run.start()
    await reaches(run, "waiting")
    with pytest.raises(Rejected, match=r"waiting.*stuck"):
        await run.close()
    await run.terminate()
    await asyncio.sleep(2 * 3600)
    await run.close("phoned the hotel")
    system = await restarted(actor_system, system)
    run = system.get(stay, "r")
    [listed] = (await system.runs(stay, phase="refused").page()).runs
    assert_names(listed.why, "act#1", "phoned the hotel")
    with pytest.raises(RunTerminated):
        await run.result()
    with pytest.raises(Rejected, match=r"compensated.*act#1"):
        await run.fork(step="signal Approval")
    await asyncio.sleep(2 * 3600)
    assert (await run.status()).phase == ""
    assert effects == ["hotel"]


@step
async def ask_model(prompt: str) -> str:
    effects.append((prompt, step_key()))
    return "nonsense" if len(effects) < 3 else "42"


@workflow(name="operators-agent")
async def agent(run: Run, commits: bool = False) -> tuple[int, str]:
    await run.do(act("reserved"), undo=take_back)
    answer = await ask_model("question")
    approval = await run.wait(Approval)
    if commits:
        run.commit()
    number = int(answer)
    await asyncio.sleep(100)
    return number, approval.by


async def held_agent(system, commits=False):
    run = system.get(agent, "r")
    await run.start(commits)
    await reaches(run, "waiting")
    with pytest.raises(Rejected, match=r"waiting.*held"):
        await run.rewind("ask_model")
    await run.signal(Approval("eve"))
    await reaches(run, "held")
    return run


async def test_rewind_repeats_a_step_under_its_key_and_loses_no_signal(actor_system):
    system = await actor_system()
    run = await held_agent(system)
    with pytest.raises(Rejected, match=r"'typo'.*: signal Approval#1, ask_model#1"):
        await run.rewind("typo")
    assert await run.rewind("ask_model") == ["ask_model#1", "signal Approval#1"]
    await reaches(run, "waiting")
    system = await restarted(actor_system, system)
    assert await system.get(agent, "r").result() == (42, "eve")
    assert effects == ["reserved", effects[1], effects[1]]


async def test_rewind_never_goes_back_beyond_a_commit(actor_system):
    run = await held_agent(await actor_system(), commits=True)
    with pytest.raises(Rejected, match="has committed"):
        await run.rewind("ask_model", force=True)


async def test_rewind_drops_a_compensated_step_only_by_force(actor_system):
    run = await held_agent(await actor_system())
    with pytest.raises(Rejected, match=r"\(act#1\).*force"):
        await run.rewind("act#1")
    await run.rewind("act#1", force=True)
    assert await run.result() == (42, "eve")
    assert effects.count("reserved") == 2


def taking(cents):
    @workflow(name="operators-taking")
    async def flow(run: Run) -> None:
        await run.get(Purse, "ann").take("same", 1)
        await run.get(Purse, "ann").take("changed", cents)
        if not cents:
            raise KeyError("a defect")

    return flow


async def test_after_a_forced_rewind_a_command_acts_again_only_with_other_arguments(actor_system):
    broken, fixed = taking(0), taking(5)
    system = await actor_system(broken.runs, Purse)
    await system.get(broken, "r").start()
    await reaches(system.get(broken, "r"), "held")
    system = await restarted(actor_system, system, fixed.runs, Purse)
    run = system.get(fixed, "r")
    await asyncio.sleep(5)
    with pytest.raises(Rejected, match="entity commands"):
        await run.rewind("purse.take")
    assert await run.rewind("purse/ann.take#1", force=True) == ["purse/ann.take#1", "purse/ann.take#2"]
    await run.result()
    taken = [event.type for event in await system.store.read_stream("purse/ann", after=0, limit=9)]
    assert taken == ["taken"] * 3
