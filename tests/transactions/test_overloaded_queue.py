"""A queue of transactions that has fallen behind refuses new ones early, and is short when the overload ends."""

import asyncio

import pytest

from actorkit import Run, atomically, workflow
from actorkit.errors import CallError, Overloaded
from actorkit.persistence.calls import Call
from actorkit.transactions.hops import HOLD_S
from tests.sharding.slow_world import Diary, Outcome, Quote, names, offer, on, run

pytestmark = pytest.mark.thorough

CAPACITY = 100
"""About the bookings per second that the node can finish. Each has three commands of 3 ms."""


def commit_slowly(system, monkeypatch):
    """Make a commit take several turns of the loop, as on PostgreSQL."""
    append = system.store.append

    async def append_later(batch):
        for _ in range(4):
            await asyncio.sleep(0)
        await asyncio.sleep(0.01)
        return await append(batch)

    monkeypatch.setattr(system.store, "append", append_later)


def booking(prefix, **options):
    async def book(system, number):
        await atomically(*(system.get(Diary, f"{prefix}-{number}-{night}").note(3) for night in range(3)), **options)

    return book


async def quick_call(system, number):
    await system.get(Quote, f"quick-{number % 50}").price_quickly()


@workflow(name="booking-in-an-overload")
async def book_once(run: Run, number: int) -> None:
    first, second = (run.get(Diary, f"run-{number}-{night}") for night in range(2))
    await run.atomically(first.note(), second.note())


def in_an_overload(monkeypatch, beside):
    """Return the outcomes of an overload of bookings, of the bookings after it, and of ``beside(world, node)``."""

    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        await offer(world, node, booking("before"), rate=0.7 * CAPACITY, seconds=2)
        others = asyncio.ensure_future(beside(world, node))
        load = asyncio.ensure_future(offer(world, node, booking("during"), rate=2 * CAPACITY, seconds=16))
        await asyncio.sleep(16)
        after = await offer(world, node, booking("after"), rate=0.7 * CAPACITY, seconds=8)
        return await load, after, await others

    return run(story, more_entities=[book_once.runs])


@pytest.mark.heavy
@pytest.mark.verifies("P9")
def test_transactions_are_refused_early_although_most_calls_are_quick(monkeypatch):
    during, after, quick = in_an_overload(
        monkeypatch, lambda world, node: offer(world, node, quick_call, rate=150, seconds=20)
    )
    second_half = [each for each in during if each.due_s >= 8]
    assert set(names(second_half)) == {"answered", "Overloaded"}
    assert max(each.took_s for each in second_half if each.name == "Overloaded") < 2, "they wait only for a slot"
    ended_in_second_half = [each for each in during if 8 <= each.due_s + each.took_s < 16]
    assert names(ended_in_second_half)["answered"] / 8 > 0.8 * CAPACITY
    assert set(names(quick)) == {"answered"}
    recovered = [each for each in after if each.due_s >= 3]
    assert set(names(recovered)) == {"answered"}
    assert max(each.took_s for each in recovered) < 1


@pytest.mark.heavy
def test_transactions_with_a_long_deadline_are_not_refused(monkeypatch):
    async def beside(world, node):
        quick = asyncio.ensure_future(offer(world, node, quick_call, rate=150, seconds=20))
        patient = await offer(world, node, booking("patient", deadline_s=60), rate=2, seconds=16)
        await quick
        return patient

    during, _, patient = in_an_overload(monkeypatch, beside)
    assert "Overloaded" in names(during)
    assert set(names(patient)) == {"answered"}


@pytest.mark.heavy
def test_the_transactions_of_workflows_are_not_refused(monkeypatch):
    refused = []
    fail = Call.fail

    def note_failure(call, error):
        if isinstance(error, Overloaded) and call.handler.kind.is_transaction:
            refused.append("a step" if call.fence else "a new call")
        fail(call, error)

    async def run_workflow(system, number):
        started = system.get(book_once, str(number))
        await started.start(number)
        await started.result()

    async def beside(world, node):
        quick = asyncio.ensure_future(offer(world, node, quick_call, rate=150, seconds=20))
        runs = await offer(world, node, run_workflow, rate=2, seconds=16)
        await quick
        return runs

    monkeypatch.setattr(Call, "fail", note_failure)
    _, _, runs = in_an_overload(monkeypatch, beside)
    assert set(refused) == {"a new call"}
    assert set(names(runs)) == {"answered"}


def test_a_burst_that_takes_most_of_its_deadline_is_served(monkeypatch):
    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        await offer(world, node, booking("before"), rate=0.6 * CAPACITY, seconds=1)
        quick = asyncio.ensure_future(offer(world, node, quick_call, rate=150, seconds=6))
        burst = await offer(world, node, booking("burst"), rate=2 * CAPACITY, seconds=3.3)
        await quick
        return burst

    burst = run(story)
    assert set(names(burst)) == {"answered"}
    assert max(each.took_s for each in burst) > 3


def test_hasty_transactions_that_give_up_make_no_others_fail(monkeypatch):
    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        await offer(world, node, booking("before"), rate=0.7 * CAPACITY, seconds=2)
        hasty = asyncio.ensure_future(offer(world, node, booking("hasty", deadline_s=0.5), rate=4, seconds=3))
        burst = await offer(world, node, booking("burst"), rate=2 * CAPACITY, seconds=2)
        return await hasty, burst

    hasty, burst = run(story)
    assert "Unavailable" in names(hasty)
    assert set(names(burst)) == {"answered"}


async def contend(system, number):
    """In convoys, these calls would overload nothing."""
    await atomically(system.get(Quote, "left").price_quickly(), system.get(Quote, "right").price_quickly())


def test_an_overloaded_pair_of_entities_refuses_only_its_own_transactions(monkeypatch, without_convoys):
    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        contended = asyncio.ensure_future(offer(world, node, contend, rate=150, seconds=12))
        unrelated = await offer(world, node, booking("unrelated"), rate=0.4 * CAPACITY, seconds=12)
        return await contended, unrelated

    contended, unrelated = run(story)
    assert set(names(each for each in contended if each.due_s >= 6)) == {"answered", "Overloaded"}
    assert set(names(unrelated)) == {"answered"}


def test_overloaded_convoys_refuse_early_and_keep_their_rate(monkeypatch):
    async def contend_slowly(system, number):
        await atomically(system.get(Quote, "left").price(), system.get(Quote, "right").price_quickly())

    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        during = await offer(world, node, contend_slowly, rate=100, seconds=14)
        return during, await offer(world, node, contend_slowly, rate=20, seconds=2)

    during, after = run(story)
    late = [each for each in during if each.due_s >= 9]
    assert set(names(late)) == {"answered", "Overloaded"}
    assert names(late)["answered"] / 5 > 30, "one by one, they reach 23 a second"
    assert max(each.took_s for each in late) < 2
    assert names(during)["OutcomeUnknown"] == 0
    assert set(names(after)) == {"answered"}


def test_each_refused_transaction_is_counted(monkeypatch, without_convoys):
    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        quick = asyncio.ensure_future(offer(world, node, quick_call, rate=100, seconds=8))
        outcomes = await offer(world, node, contend, rate=150, seconds=8)
        await quick
        region = node.system.region
        return names(outcomes), region.shedder.refused_calls, region.services.counters.transactions_aborted

    outcomes, refused, aborted = run(story)
    assert refused == outcomes["Overloaded"] > 0
    assert aborted == outcomes["Unavailable"]


@pytest.mark.heavy
@pytest.mark.verifies("P9")
def test_a_fixed_number_of_callers_is_no_longer_refused_half_a_minute_after_a_burst(monkeypatch, without_convoys):
    outcomes = []

    async def keep_calling(system, number):
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        await asyncio.sleep(number / 20)
        while loop.time() < began_s + 58:
            due_s = loop.time()
            name = "answered"
            try:
                await contend(system, number)
            except CallError as error:
                name = type(error).__name__
            outcomes.append(Outcome(due_s - began_s, loop.time() - due_s, name))
            if name != "answered":
                await asyncio.sleep(1)

    async def callers(system):
        await asyncio.gather(*(keep_calling(system, number) for number in range(40)))

    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        quick = asyncio.ensure_future(offer(world, node, quick_call, rate=100, seconds=58))
        load = asyncio.ensure_future(on(world, node, callers))
        await asyncio.sleep(8)
        await offer(world, node, contend, rate=100, seconds=2)
        await asyncio.gather(quick, load)

    run(story)
    assert set(names(each for each in outcomes if each.due_s < 5)) == {"answered"}
    assert set(names(each for each in outcomes if each.due_s >= 48)) == {"answered"}


def load_slowly(system, monkeypatch, *, prefix, seconds):
    """Delay the first read of the entities whose ids begin with ``prefix``."""
    read_starts = system.store.read_starts

    async def read_later(streams, *, limit):
        if any(f"/{prefix}" in stream for stream in streams):
            await asyncio.sleep(seconds)
        return await read_starts(streams, limit=limit)

    monkeypatch.setattr(system.store, "read_starts", read_later)


@pytest.mark.verifies("P8")
def test_a_transaction_whose_hold_has_timed_out_does_not_wait_behind_later_ones(monkeypatch):
    async def unlucky(system, number):
        await atomically(system.get(Diary, "at-hand").note(), system.get(Diary, "slow-to-load").note(), deadline_s=4.5)

    async def story(world):
        (node,) = world.nodes
        commit_slowly(node.system, monkeypatch)
        load_slowly(node.system, monkeypatch, prefix="slow-to-load", seconds=HOLD_S + 0.1)
        await offer(world, node, booking("before"), rate=0.6 * CAPACITY, seconds=1)
        await on(world, node, lambda system: system.get(Diary, "at-hand").note())
        burst = asyncio.ensure_future(offer(world, node, booking("burst", deadline_s=30), rate=2 * CAPACITY, seconds=4))
        await asyncio.sleep(1)
        retried = await offer(world, node, unlucky, rate=1, seconds=1)
        return retried, await burst, node.system.region.services.counters.transaction_retries

    (retried,), burst, retries = run(story)
    assert retries in (1, 2), "the second attempt may time out too, depending on the seed"
    assert retried.name == "answered"
    assert set(names(burst)) == {"answered"}
