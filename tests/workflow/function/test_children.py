"""Runs that start and await other runs."""

import asyncio

import pytest

from actorkit import Rejected, Run, RunCancelled, workflow
from tests.workflow.kit import act, effects, no_effects, reaches, restarted, settings, slow, take_back

__all__ = ["no_effects"]


@workflow(name="children-child")
async def child(run: Run, seconds: float, commits: bool = False) -> str:
    await run.do(act("packed"), undo=slow("unpacked", 20))
    if commits:
        run.commit()
    await asyncio.sleep(seconds)
    return await act("shipped")


@workflow(name="children-parent")
async def parent(run: Run, how: str, seconds: float = 1000) -> None:
    await run.do(act("paid"), undo=take_back)
    delivery = run.get(child, run.id)
    match how:
        case "awaits":
            await delivery(seconds)
        case "starts, then awaits":
            await delivery.start(seconds)
            await delivery.result()
        case "only starts":
            await delivery.start(seconds)
            await asyncio.sleep(seconds)
        case "only awaits":
            await delivery.result()
        case "compensates" | "compensates a commit":
            await run.do(delivery(seconds, how != "compensates"), undo=take_back)
            raise Rejected("sold out")


@pytest.mark.thorough
@pytest.mark.parametrize("after_s", [1, 100], ids=["in memory", "evicted"])
@pytest.mark.parametrize(
    ("how", "then"),
    [
        ("awaits", ["unpacked", "not paid"]),
        ("starts, then awaits", ["unpacked", "not paid"]),
        ("compensates", ["unpacked", "not paid"]),
        ("compensates a commit", ["shipped", "not shipped", "not paid"]),
        ("only starts", ["not paid", "shipped"]),
        ("only awaits", ["not paid", "shipped"]),
    ],
)
async def test_a_cancelled_parent_cancels_the_children_that_it_started_and_awaits(actor_system, how, then, after_s):
    system = await actor_system()
    if how == "only awaits":
        await system.get(child, "r").start(1000)
    run = system.get(parent, "r")
    await run.start(how)
    await asyncio.sleep(after_s)
    assert sorted(effects) == ["packed", "paid"]
    await run.cancel()
    with pytest.raises(RunCancelled):
        await run.result()
    await asyncio.sleep(2000)
    assert effects[2:] == then


async def test_the_compensation_of_a_child_gets_its_result(actor_system):
    with pytest.raises(Rejected, match="sold out"):
        await (await actor_system()).get(parent, "r")("compensates")
    assert effects == ["paid", "packed", "shipped", "not shipped", "not paid"]


async def test_parents_that_wait_take_no_place_of_runs_max(actor_system):
    system = await actor_system(settings=settings(runs_max=3))
    async with asyncio.timeout(4):
        assert await asyncio.gather(*(system.get(parent, str(n))("awaits", 0) for n in range(30))) == [None] * 30


async def test_a_parent_leaves_memory_and_the_end_of_its_child_wakes_it_after_a_restart(actor_system):
    system = await actor_system()
    await system.get(parent, "r").start("awaits", 100)
    status = await reaches(system.get(parent, "r"), "waiting")
    assert (status.waiting_for, system.runner.under_way) == (("run children-child/r",), 0)
    system = await restarted(actor_system, system)
    await system.get(child, "r").result()
    async with asyncio.timeout(1):
        await system.get(parent, "r").result()


async def test_a_parent_that_awaits_a_run_that_nobody_started_is_rejected(actor_system):
    with pytest.raises(Rejected, match="never started"):
        await (await actor_system(settings=settings(linger_s=0))).get(parent, "r")("only awaits")
