"""A child run belongs to the life of the run that started it. Others neither cancel nor terminate it."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import HoldRun, Run, RunCancelled, step, workflow
from actorkit.testing import ActorSystems
from actorkit.workflow.storage import transitions
from tests.workflow.kit import Approval, act, effects, no_effects, reaches, restarted, slow, take_back  # noqa: F401

pytestmark = pytest.mark.thorough


@step
async def slow_job(name: str, seconds: float) -> str:
    """A job needs a name that no other step in the process has."""
    return await slow(name, seconds)


@workflow(name="lives-page", keep=timedelta(hours=1))
async def page(run: Run, how: str) -> str:
    job = run.get(slow_job, "cat")
    if how in ("starts", "restarts"):
        await job.start("cat", 20_000)
        if how == "restarts":
            run.again(page, "awaits")
        return "started"
    try:
        async with asyncio.timeout(5):
            if how == "replaces":
                await job.replace("dog", 20_000)
                return await job.result()
            if how == "compensates":
                return await run.do(job("cat", 20_000), undo=take_back)
            return await job("cat", 20_000)
    except TimeoutError:
        return "placeholder"


@pytest.mark.parametrize("starter", ["a client", "another run", "a finished life", "a removed life"])
async def test_a_latecomer_that_gives_up_leaves_the_job_alone(actor_system, starter):
    system = await actor_system()
    job, latecomer = system.get(slow_job, "cat"), system.get(page, "p")
    if starter == "a client":
        await job.start("cat", 20_000)
    else:
        await system.get(page, "other" if starter == "another run" else "p")("starts")
    if starter == "a removed life":
        await asyncio.sleep(3 * 3600)
        assert not (await latecomer.status()).phase
    await latecomer.replace("awaits")
    async with asyncio.timeout(6):
        assert await latecomer.result() == "placeholder"
    assert await job.result() == "cat"


@pytest.mark.parametrize("how", ["awaits", "restarts", "replaces", "of 0.2.0"])
async def test_the_starter_cancels_the_job(actor_system, monkeypatch, how):
    system = await actor_system()
    job = system.get(slow_job, "cat")
    if how == "of 0.2.0":
        monkeypatch.setattr(transitions, "RULES", 2)
    if how in ("replaces", "of 0.2.0"):
        await job.start("cat", 20_000)
    assert await system.get(page, "p")(how) == "placeholder"
    with pytest.raises(RunCancelled):
        await job.result()


async def test_a_latecomer_compensates_the_result_of_the_job_after_a_restart(actor_system):
    system = await actor_system()
    await system.get(slow_job, "cat").start("cat", 20_000)
    await system.get(page, "p").start("compensates")
    await asyncio.sleep(60)
    system = await restarted(actor_system, system)
    assert await system.get(page, "p").result() == "placeholder"
    assert effects[-2:] == ["cat", "not cat"]


@workflow(name="lives-subscription")
async def subscription(run: Run) -> None:
    await run.wait(Approval)


broken = set()


@workflow(name="lives-checkout", keep=timedelta(hours=1))
async def checkout(run: Run, items: list[str]) -> None:
    await act("checked")
    await run.get(subscription, items[0]).start()
    if items[1:]:
        run.again(checkout, items[1:])
    if items[0] in broken:
        raise HoldRun("broken")
    await asyncio.sleep(60)


async def subscribed(system):
    await asyncio.sleep(120)
    return {each.id async for each in system.runs(subscription, phase=("running", "waiting"))}


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("stores_marks", [True, False], ids=["current", "0.3.0"])
async def test_the_children_of_other_lives_stay(actor_system, monkeypatch, is_removed, stores_marks):
    if not stores_marks:
        monkeypatch.setattr(transitions, "mark_of", lambda _: None)
    system = await actor_system()
    run = system.get(checkout, "cart")
    await run(["earlier"])
    if is_removed:
        await asyncio.sleep(3 * 3600)
        assert not (await run.status()).phase
    await run.replace(["own", "own after again"])
    await asyncio.sleep(10)
    await run.replace(["own after replace"])
    await asyncio.sleep(10)
    await run.terminate("fraud", descendants=True)
    await run.replace(["later"])
    assert await subscribed(system) == {"earlier", "later"}


async def test_a_rewind_keeps_the_children(actor_system, monkeypatch):
    system = await actor_system()
    monkeypatch.setitem(globals(), "broken", {"own"})
    run = system.get(checkout, "cart")
    await run.start(["own"])
    await reaches(run, "held")
    await run.rewind("act", force=True)
    await reaches(run, "held")
    await run.terminate(descendants=True)
    assert await subscribed(system) == set()


@workflow(name="lives-shop")
async def shop(run: Run) -> None:
    for item in ("first", "second"):
        await run.get(checkout, "cart").replace([item])
        await run.get(checkout, "cart").result()


async def test_a_child_brings_all_its_lives_under_the_parent(actor_system):
    system = await actor_system()
    await system.get(checkout, "cart")(["before"])
    await system.get(shop, "s")()
    await system.get(checkout, "cart").replace(["by an operator"])
    await system.get(shop, "s").terminate(descendants=True)
    assert await subscribed(system) == {"before"}


@workflow(name="lives-basket")
async def basket(run: Run) -> None:
    await run.get(checkout, "cart")(["before again", "after again"])


async def test_a_child_that_has_restarted_itself_is_still_a_child(actor_system):
    """temporalio/temporal#364: a child was spared once it had continued as new."""
    system = await actor_system()
    await system.get(basket, "b").start()
    await asyncio.sleep(10)
    await system.get(basket, "b").terminate(descendants=True)
    assert await subscribed(system) == set()
    assert (await system.get(checkout, "cart").status()).phase == "refused"


@workflow(name="lives-late")
async def late(run: Run, child: str) -> None:
    await run.wait(Approval)
    await run.get(subscription, child).start()
    await run.wait(Approval)


def test_the_clock_does_not_decide():
    systems = ActorSystems()

    async def story():
        system = await systems()
        run = system.get(late, "l")
        await run.start("own")
        systems.clock.jump(86_400)
        await run.signal(Approval())
        await reaches(system.get(subscription, "own"), "waiting")
        systems.clock.jump(-86_400)
        await run.terminate(descendants=True)
        await run.replace("later")
        await run.signal(Approval())
        assert await subscribed(system) == {"later"}

    systems.run(story())
