"""The start of a child run that its parent abandons, or that finds the child of an earlier round."""

import asyncio
from contextlib import suppress

import pytest

from actorkit import Run, workflow
from actorkit.workflow.runner.child_start import ChildStart
from tests.workflow.kit import act, assert_names, effects, no_effects, reaches, restarted

__all__ = ["no_effects"]


@workflow(name="starts-shipment")
async def shipment(run: Run, rounds: int = 0) -> None:
    if rounds:
        run.again(shipment, rounds - 1)
    await asyncio.sleep(100)
    await act("shipped")


async def start_and_await(child, rounds):
    await child.start(rounds)
    await child.result()


async def in_a_task(child, rounds):
    await asyncio.wait([asyncio.create_task(start_and_await(child, rounds))])


WAYS = {
    "plain": lambda run, child: start_and_await(child, 0),
    "with attributes": lambda run, child: start_and_await(child.with_attributes(a="b"), 0),
    "child starts again": lambda run, child: start_and_await(child, 3),
    "gathered": lambda run, child: asyncio.gather(child.start()),
    "in a task": lambda run, child: in_a_task(child, 0),
    "one call": lambda run, child: child(),
    "shielded": lambda run, child: asyncio.shield(child.start()),
    "without compensation": lambda run, child: run.do(child.start(), undo=None),
}


@workflow(name="starts-order")
async def order(run: Run, way: str, by: str) -> None:
    starting = WAYS[way](run, run.get(shipment, run.id))
    if by == "cancellation":
        await starting
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.001):
                await starting
        await run.wait(bool)


@pytest.fixture
def slow_starts(monkeypatch):
    """Delay each reply to a start by a second."""
    take_reply = ChildStart.take_reply

    def delayed(self, reply):
        def take():
            self.dispatcher.remote -= 1
            if not self.is_stopped:
                take_reply(self, reply)
            self.dispatcher.changed()

        self.dispatcher.remote += 1
        asyncio.get_running_loop().call_later(1, take)

    monkeypatch.setattr(ChildStart, "take_reply", delayed)


async def interrupted(system, way, by):
    """Let a cancellation or a time limit meet the start, and return the child."""
    run = system.get(order, "o")
    child = system.get(shipment, "o")
    await run.start(way, by)
    await reaches(child, "waiting")
    if by == "cancellation":
        await run.cancel()
    await reaches(run, "refused" if by == "cancellation" else "waiting")
    return child


@pytest.mark.parametrize("way", ["plain", "with attributes", "child starts again", "gathered", "in a task", "one call"])
async def test_a_cancellation_that_meets_the_start_cancels_the_child(actor_system, slow_starts, way):
    child = await interrupted(await actor_system(), way, "cancellation")
    assert (await child.status()).phase == "refused"
    assert effects == []


async def test_a_time_limit_that_meets_the_start_cancels_the_child_and_replays(actor_system, slow_starts):
    system = await actor_system()
    await system.get(order, "o").start("plain", "time limit")
    await reaches(system.get(shipment, "o"), "refused")
    await reaches(system.get(order, "o"), "waiting")
    run = (await restarted(actor_system, system)).get(order, "o")
    await run.signal(True)
    await reaches(run, "done")
    assert effects == []


@pytest.mark.parametrize("by", ["cancellation", "time limit"])
@pytest.mark.parametrize("way", ["shielded", "without compensation"])
async def test_a_protected_start_lets_the_child_go_on(actor_system, slow_starts, way, by):
    child = await interrupted(await actor_system(), way, by)
    await child.result()
    assert effects == ["shipped"]


async def test_an_abandoned_start_spares_the_run_of_another_caller(actor_system, slow_starts):
    system = await actor_system()
    await system.get(shipment, "o").start()
    child = await interrupted(system, "plain", "cancellation")
    await child.result()
    assert effects == ["shipped"]


@workflow(name="starts-impatient")
async def impatient(run: Run, limits_s: list[float]) -> None:
    for limit_s in limits_s:
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                await run.get(shipment, run.id).start()
    await run.wait(bool)


@pytest.mark.parametrize(("limits_s", "phase"), [([0.001, 60], "done"), ([0.001, 0.001], "refused")])
async def test_the_last_of_repeated_starts_decides_whether_the_child_goes_on(
    actor_system, slow_starts, limits_s, phase
):
    system = await actor_system()
    await system.get(impatient, "o").start(limits_s)
    await reaches(system.get(shipment, "o"), phase)
    run = (await restarted(actor_system, system)).get(impatient, "o")
    await run.signal(True)
    await reaches(run, "done")


@workflow(name="starts-bill")
async def bill(run: Run) -> int:
    await act("billed")
    return 700


@workflow(name="starts-subscription")
async def subscription(run: Run, way: str, month: int, paid: int) -> int:
    child = run.get(bill, run.new_id() if way == "new ids" else run.id)
    if way == "start":
        await child.start()
    elif way == "job":
        await run.get(act, run.id)("billed")
    elif way != "result" or month == 1:
        await child()
        await child()
    if way != "job":
        paid += await child.result()
    if month < 3:
        run.again(subscription, way, month + 1, paid)
    return paid


@pytest.mark.parametrize("way", ["call", "start", "job"])
async def test_the_start_of_a_finished_child_of_an_earlier_round_holds_the_parent(actor_system, way):
    run = (await actor_system()).get(subscription, "s")
    await run.start(way, 1, 0)
    assert_names((await reaches(run, "held")).why, "/s", "run.new_id()", "result()")
    await run.resume()
    await reaches(run, "held")
    assert effects == ["billed"]


async def test_a_replaced_parent_is_held_too(actor_system):
    run = (await actor_system()).get(subscription, "s")
    assert await run("call", 3, 0) == 700
    await run.replace("call", 3, 0)
    await reaches(run, "held")


@pytest.mark.parametrize(("way", "bills"), [("new ids", 3), ("result", 1)])
async def test_a_parent_can_name_new_children_or_ask_for_the_earlier_result(actor_system, way, bills):
    assert await (await actor_system()).get(subscription, "s")(way, 1, 0) == 2100
    assert effects == ["billed"] * bills


async def test_each_round_may_start_a_run_that_another_caller_has_finished(actor_system):
    system = await actor_system()
    await system.get(bill, "s")()
    assert await system.get(subscription, "s")("call", 1, 0) == 2100


@workflow(name="starts-import")
async def import_file(run: Run) -> None:
    await act(run.id)


@workflow(name="starts-poller")
async def poller(run: Run, name: str, rounds: int, reads_id: bool) -> None:
    if reads_id:
        name = name.format(run.id)
    await run.get(import_file, name)()
    if rounds:
        run.again(poller, name, rounds - 1, reads_id)


@pytest.mark.parametrize(
    ("id", "name", "reads_id"),
    [("inbox", "a.csv", True), ("inbox", "inbox/a.csv", False), ("1", "order-17", True), ("in", "invoice", True)],
)
async def test_a_child_with_a_business_id_runs_once_for_all_rounds(actor_system, id, name, reads_id):
    run = (await actor_system()).get(poller, id)
    await run.start(name, 2, reads_id)
    await reaches(run, "done")
    assert effects == [name]


@pytest.mark.parametrize(("id", "name"), [("s", "{}-bill"), ("7", "bill{}"), ("7", "17/{}"), ("a/b", "bill:{}:1")])
async def test_a_child_whose_id_is_made_from_the_parents_holds_the_next_round(actor_system, id, name):
    run = (await actor_system()).get(poller, id)
    await run.start(name, 1, True)
    await reaches(run, "held")
    assert effects == [name.format(id)]
