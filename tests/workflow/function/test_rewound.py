"""A rewind also takes back the run's permits, and keeps the ends of the runs that it has awaited."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from actorkit import Limit, Rejected, Rule, Run, step, workflow
from actorkit.limits.listing import read_limit
from tests.workflow.kit import act, effects, no_effects, reaches, restarted, take_back  # noqa: F401

pytestmark = pytest.mark.thorough


api = Limit("rewound-api", total=Rule(at_once=1))
disk = Limit("rewound-disk", total=Rule(at_once=1))
world = {}


@pytest.fixture(autouse=True)
def fresh():
    world.update(busy=0, peak=0, reply="<html>")


@step
async def fetch(name: str, seconds: float = 10) -> str:
    effects.append(name)
    world["busy"] += 1
    world["peak"] = max(world["peak"], world["busy"])
    try:
        await asyncio.sleep(seconds)
    finally:
        world["busy"] -= 1
    return world["reply"]


@workflow(name="rewound-sync")
async def sync(run: Run, shape: str) -> int:
    if shape == "before":
        await act("first")
    async with api(run):
        if shape == "nested":
            async with disk(run):
                text = await fetch(run.id)
        else:
            await act(f"{run.id} has entered")
            text = await fetch(run.id)
        if shape == "inside":
            return int(text)
    return int(text)


@workflow(name="rewound-hog")
async def hog(run: Run, seconds: float) -> None:
    async with api(run), disk(run):
        await fetch("hog", seconds)


async def tickets(system):
    statuses = [await read_limit(system.store, name) for name in ("rewound-api", "rewound-disk")]
    return sum(each.holding + each.waiting for each in statuses if each is not None)


@pytest.mark.parametrize(("shape", "to"), [("after", "fetch"), ("nested", "fetch"), ("before", "act#1")])
@pytest.mark.parametrize("restarts", [False, True])
async def test_rewound_steps_wait_for_a_new_permit(actor_system, shape, to, restarts):
    system = await actor_system()
    ids = "abcd"
    for id in ids:
        await system.get(sync, id).start(shape)
    for id in ids:
        await reaches(system.get(sync, id), "held")
    world["reply"] = "17"
    await system.get(hog, "h").start(100)
    await asyncio.sleep(1)
    effects.clear()
    for id in ids:
        assert (await system.get(sync, id).rewind(to))[-1] == "fetch#1"
    await asyncio.sleep(50)
    assert set(effects) <= {"first"}
    if restarts:
        system = await restarted(actor_system, system)
    assert [await system.get(sync, id).result() for id in ids] == [17] * 4
    assert sum(each.endswith("entered") for each in effects) == 4 * (shape == "before")
    assert (world["peak"], await tickets(system)) == (1, 0)


async def test_a_run_that_is_held_inside_its_block_can_be_rewound_again_and_again(actor_system):
    system = await actor_system()
    run = system.get(sync, "r")
    await run.start("inside")
    for to in ("fetch", "act", "fetch"):
        await reaches(run, "held")
        await run.rewind(to)
    await reaches(run, "held")
    assert await tickets(system) == 1
    world["reply"] = "17"
    await run.rewind("fetch")
    assert await run.result() == 17
    assert await tickets(system) == 0


@workflow(name="rewound-fan-out")
async def fan_out(run: Run) -> int:
    async def one(number):
        async with api(run):
            return await fetch(str(number))

    return sum(map(int, await asyncio.gather(*map(one, range(5)))))


async def test_tasks_that_were_queued_at_the_point_of_the_rewind_queue_again(actor_system):
    system = await actor_system()
    run = system.get(fan_out, "r")
    await run.start()
    await reaches(run, "held")
    world["reply"] = "2"
    assert await run.rewind("fetch#1") == [f"fetch#{number}" for number in range(1, 6)]
    assert await run.result() == 10
    assert (world["peak"], await tickets(system), len(effects)) == (1, 0, 10)


@workflow(name="rewound-impatient")
async def impatient(run: Run, needs_result: bool) -> int:
    with suppress(TimeoutError):
        async with api(run):
            return int(await run.do(fetch(run.id), undo=take_back if needs_result else take_back("it")))
    return 0


@pytest.mark.parametrize("needs_result", [False, True])
async def test_a_run_that_waits_for_its_new_permit_can_be_cancelled(actor_system, needs_result):
    system = await actor_system()
    run, other = system.get(impatient, "r"), system.get(hog, "h")
    await run.start(needs_result)
    await reaches(run, "held")
    await other.start(100)
    await reaches(other, "waiting")
    await run.rewind("fetch", force=True)
    await asyncio.sleep(20)
    await run.cancel()
    await reaches(run, "refused")
    assert (await other.status()).phase == ("done" if needs_result else "running")
    await other.result()
    assert effects == (["r", "hog", "r", "not <html>"] if needs_result else ["r", "hog", "not it"])
    assert (world["peak"], await tickets(system)) == (1, 0)


@workflow(name="rewound-rates", keep=timedelta(seconds=100))
async def rates(run: Run, rejects: bool) -> int:
    if rejects:
        raise Rejected("closed")
    return 40


@workflow(name="rewound-invoice")
async def invoice(run: Run, relays: bool) -> int:
    text, other = await fetch(run.id), run.get(rates, "monday")
    if relays:
        await other.relay()
    try:
        return await other.result() + int(text)
    except Rejected as rejection:
        return len(str(rejection)) + int(text)


async def held_after_removal(actor_system, *, rejects=False, relays=False):
    system = await actor_system()
    await system.get(rates, "monday").start(rejects)
    run = system.get(invoice, "r")
    await run.start(relays)
    await reaches(run, "held")
    await reaches(system.get(rates, "monday"), "")
    return run


@pytest.mark.parametrize(("rejects", "result"), [(False, 42), (True, len("closed") + 2)])
async def test_a_rewound_run_gets_the_end_of_an_awaited_run_that_was_removed(actor_system, rejects, result):
    run = await held_after_removal(actor_system, rejects=rejects)
    await run.rewind("fetch")
    await reaches(run, "held")
    world["reply"] = "2"
    await run.rewind("fetch")
    assert await run.result() == result


async def test_a_rewind_that_would_relay_a_removed_run_is_rejected(actor_system):
    run = await held_after_removal(actor_system, relays=True)
    with pytest.raises(Rejected, match=r"rewound-rates/monday.*removed"):
        await run.rewind("fetch")


@workflow(name="rewound-parent")
async def parent(run: Run) -> int:
    child = run.get(sync, "child")
    await child.start("after")
    number = int(await fetch("parent", 1))
    return number + await child.result()


async def test_a_parent_and_its_child_are_rewound_without_the_other_noticing(actor_system):
    system = await actor_system()
    run, child = system.get(parent, "r"), system.get(sync, "child")
    await run.start()
    await reaches(child, "held")
    world["reply"] = "2"
    await child.rewind("fetch")
    assert (await child.result(), (await run.status()).phase) == (2, "held")
    await run.rewind("fetch")
    assert await run.result() == 4
