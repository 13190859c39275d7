"""A step whose ``TaskGroup`` is rejected may have had an effect, so it is compensated."""

import asyncio
from contextlib import suppress

import pytest

from actorkit import Rejected, Run, Worker, Workers, step, workflow
from tests.workflow.kit import act, effects, no_effects, reaches, restarted, settings, slow, take_back

__all__ = ["no_effects"]


class HotelFull(Rejected):
    def __init__(self, nights: int) -> None:
        super().__init__("The hotel is full.")
        self.nights = nights


async def book_flight():
    effects.append("flight")


async def book_hotel():
    await asyncio.sleep(1)
    raise HotelFull(3)


async def book_both() -> str:
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(book_flight())
        tasks.create_task(book_hotel())
    return "booked"


@step(attempts=2)
async def group_on_node() -> str:
    return await book_both()


@step(on=Workers("rejected-groups"))
async def group_on_worker() -> str:
    return await book_both()


@step
async def group_in_group() -> None:
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(book_both())


@step
async def hotel_alone() -> None:
    await book_hotel()


STEPS = {each.name: each for each in (group_on_node, group_on_worker, group_in_group, hotel_alone)}


@workflow
async def group_trip(run: Run, name: str) -> None:
    await run.do(act("paid"), undo=slow("refunded", 100))
    await run.do(STEPS[name](), undo=take_back("flight"))


@pytest.mark.parametrize("name", ["group_on_node", "group_on_worker", "group_in_group"])
async def test_the_step_is_tried_once_and_compensated_and_the_rejection_stays_as_it_is(actor_system, name):
    system = await actor_system(settings=settings(pools="workers"))
    async with Worker(system, {"rejected-groups": 1}):
        with pytest.raises(HotelFull) as raised:
            await system.get(group_trip, "t")(name)
    assert vars(raised.value) == vars(HotelFull(3))
    assert effects == ["paid", "flight", "not flight", "refunded"]


async def test_a_replay_expects_the_compensation(actor_system):
    system = await actor_system(settings=settings(stop_timeout_s=1))
    await system.get(group_trip, "t").start("group_on_node")
    await asyncio.sleep(10)
    system = await restarted(actor_system, system)
    await reaches(system.get(group_trip, "t"), "refused")
    assert effects == ["paid", "flight", "not flight", "refunded cancelled", "refunded"]


async def test_a_plain_rejection_is_not_compensated(actor_system):
    with pytest.raises(HotelFull):
        await (await actor_system()).get(group_trip, "t")("hotel_alone")
    assert effects == ["paid", "refunded"]


@workflow
async def group_offer(run: Run, end: str) -> None:
    with suppress(HotelFull):
        await run.do(group_on_node(), undo=take_back("trip"))
    await run.do(act("other hotel"), undo=take_back("trip"))
    if end == "commit":
        run.commit()
    elif end == "again":
        run.again(group_offer, "rest")
    elif end == "reject":
        raise Rejected("Too dear.")
    elif end == "rest":
        await run.wait(str)


@pytest.mark.parametrize("end", ["return", "commit"])
async def test_a_run_that_catches_the_rejection_and_succeeds_keeps_its_bookings(actor_system, end):
    await (await actor_system()).get(group_offer, "t")(end)
    assert effects == ["flight", "other hotel"]


async def test_a_run_that_catches_the_rejection_and_starts_again_keeps_its_bookings(actor_system):
    run = (await actor_system()).get(group_offer, "t")
    await run.start("again")
    await reaches(run, "waiting")
    assert effects == ["flight", "other hotel"] * 2


@pytest.mark.parametrize("end", ["reject", "rest"])
async def test_a_run_that_catches_the_rejection_and_fails_later_compensates_the_step(actor_system, end):
    run = (await actor_system()).get(group_offer, "t")
    await run.start(end)
    if end == "rest":
        await reaches(run, "waiting")
        await run.cancel()
    await reaches(run, "refused")
    assert effects == ["flight", "other hotel", "not trip", "not trip"]


@workflow
async def group_by_result(run: Run, goes_on: bool) -> None:
    await run.do(act("paid"), undo=take_back)
    try:
        await run.do(group_on_node(), undo=take_back)
    except HotelFull:
        if not goes_on:
            raise


async def test_a_compensation_that_needs_the_result_leaves_the_run_stuck(actor_system):
    run = (await actor_system()).get(group_by_result, "t")
    with pytest.raises(Rejected):
        await run(False)
    status = await run.status()
    assert status.phase == "stuck"
    assert "group_on_node#1" in status.why
    assert effects == ["paid", "flight", "not paid"]


async def test_a_run_that_handles_the_rejection_needs_no_result_for_the_compensation(actor_system):
    run = (await actor_system()).get(group_by_result, "t")
    await run(True)
    assert (await run.status()).phase == "done"
