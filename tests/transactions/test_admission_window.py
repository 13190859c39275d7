"""A busy node starts only as many transactions as it can finish in time, and no fewer than that."""

import asyncio
from types import SimpleNamespace

import pytest

from actorkit import atomically
from actorkit.persistence.overload.admission import RUNNING_MAX, Admission
from actorkit.transactions.hops import HOLD_S
from tests.sharding.slow_world import Diary, Quote, ids_owned_by, names, offer, run

pytestmark = pytest.mark.thorough


class Model:
    """Runs stand-ins for transactions on a busy node. ``seconds_for`` takes the number of running attempts."""

    def __init__(self, seconds_for):
        self.loop = asyncio.get_running_loop()
        self.seconds_for = seconds_for
        outages = SimpleNamespace(are_possible=False)
        self.admission = Admission(self.loop, outages, entities_max=100_000, hold_s=HOLD_S, busy_share=lambda: 1.0)
        self.running = 0

    async def offer(self, *, rate, seconds, stuck_every=0, busy_every=0):
        """Return the transactions once all have ended.

        One in ``stuck_every`` waits for a node that has failed, and one in ``busy_every`` at a busy entity.
        """
        began_s = self.loop.time()
        transactions = []
        for number in range(round(rate * seconds)):
            await asyncio.sleep(began_s + number / rate - self.loop.time())
            is_stuck = stuck_every > 0 and number % stuck_every == 0
            has_busy_entity = busy_every > 0 and number % busy_every == 0
            transactions.append(Transaction(self, is_stuck, has_busy_entity))
            self.admission.enter(transactions[-1])
        await asyncio.gather(*(each.ended for each in transactions))
        return transactions


class Transaction:
    is_retry = False

    def __init__(self, model, is_stuck, has_busy_entity):
        self.has_busy_entity = has_busy_entity
        self.model = model
        self.is_stuck = is_stuck
        self.begun_s = model.loop.time()
        self.ended = model.loop.create_future()

    def bottleneck(self):
        return frozenset()

    def is_reachable(self):
        return not self.is_stuck

    def gives_up(self, needed_s):
        return False

    def attempt(self, turn):
        model = self.model
        self.waited_s = model.loop.time() - self.begun_s
        model.running += 1
        self.lasted_s = 5.0 if self.is_stuck else model.seconds_for(model.running)
        if self.has_busy_entity:
            self.lasted_s += 1.2
        model.loop.call_later(self.lasted_s, self.end, turn)

    def end(self, turn):
        self.model.running -= 1
        has_committed = not self.is_stuck
        self.model.admission.ended(self, turn, self.lasted_s, is_decided=has_committed, has_committed=has_committed)
        self.ended.set_result(None)


def in_virtual_time(story):
    return run(lambda world: story())


@pytest.mark.parametrize("capacity", [30, 60, 200])
def test_attempts_end_within_their_holds_in_an_overload_and_use_the_whole_capacity(capacity):
    async def story():
        model = Model(lambda running: 0.1 + running / capacity)
        await model.offer(rate=capacity / 2, seconds=4)
        began_s = model.loop.time()
        transactions = await model.offer(rate=3 * capacity, seconds=5)
        return transactions, model.loop.time() - began_s

    transactions, took_s = in_virtual_time(story)
    assert max(each.lasted_s for each in transactions) < 0.75 * HOLD_S
    assert len(transactions) / took_s > 0.8 * capacity


@pytest.mark.parametrize("lasted_s", [0.02, 0.3, 0.6])
def test_attempts_that_are_shorter_than_the_window_keep_none_waiting(lasted_s):
    async def story():
        return await Model(lambda _: lasted_s).offer(rate=150, seconds=10)

    transactions = in_virtual_time(story)
    assert max(each.waited_s for each in transactions) < lasted_s, "the window fills within the first round"
    assert max(each.waited_s for each in transactions[750:]) == 0


def test_a_burst_of_quick_transactions_starts_at_once():
    async def story():
        model = Model(lambda _: 0.05)
        await model.offer(rate=10, seconds=10)
        return await model.offer(rate=100_000, seconds=RUNNING_MAX / 100_000)

    assert max(each.waited_s for each in in_virtual_time(story)) == 0


@pytest.mark.parametrize(("lasted_s", "rate"), [(0.02, 500), (0.2, 50)])
def test_attempts_that_wait_for_a_failed_node_delay_the_others_for_at_most_a_second(lasted_s, rate):
    async def story():
        model = Model(lambda _: lasted_s)
        await model.offer(rate=rate, seconds=2)
        return await model.offer(rate=rate, seconds=5, stuck_every=3)

    assert max(each.waited_s for each in in_virtual_time(story)) <= 1


def test_attempts_that_wait_at_a_busy_entity_keep_no_others_waiting():
    async def story():
        model = Model(lambda _: 0.2)
        await model.offer(rate=50, seconds=2)
        return await model.offer(rate=150, seconds=5, busy_every=2)

    assert max(each.waited_s for each in in_virtual_time(story)) == 0


def test_the_window_lets_go_when_the_journal_has_stayed_slow():
    async def story():
        model = Model(lambda _: 0.2)
        await model.offer(rate=20, seconds=2)
        model.seconds_for = lambda _: 1.0
        await model.offer(rate=10, seconds=32)
        return await model.offer(rate=200, seconds=1)

    assert max(each.waited_s for each in in_virtual_time(story)) == 0


def delay_appends(system, monkeypatch, *, seconds, turns=0):
    append = system.store.append

    async def append_later(batch):
        for _ in range(turns):
            await asyncio.sleep(0)
        await asyncio.sleep(seconds)
        return await append(batch)

    monkeypatch.setattr(system.store, "append", append_later)


@pytest.mark.verifies("P9")
@pytest.mark.parametrize(("size", "deadline_s"), [(100, 5), (200, 30)])
def test_a_burst_of_transactions_on_a_busy_node_makes_no_hold_time_out(monkeypatch, size, deadline_s):
    async def book(system, number):
        first, second, third, last = (system.get(Quote, f"{number}-{night}") for night in range(4))
        calls = [first.price(), second.price(), third.price_quickly(), last.price_quickly()]
        await atomically(*calls, deadline_s=deadline_s)

    async def book_another(system, number):
        await book(system, f"burst-{number}")

    async def story(world):
        (node,) = world.nodes
        # As on PostgreSQL, a commit takes several turns of the loop.
        delay_appends(node.system, monkeypatch, seconds=0.02, turns=10)
        load = asyncio.ensure_future(offer(world, node, book, rate=25, seconds=12))
        await asyncio.sleep(3)
        burst = await offer(world, node, book_another, rate=size, seconds=1)
        return await load + burst, node.system.region.services.counters

    outcomes, counters = run(story)
    assert set(names(outcomes)) == {"answered"}
    assert counters.transaction_retries == 0
    assert counters.transaction_doubts == 0


def test_waves_of_attempts_that_share_their_commits_shrink_to_the_window(monkeypatch):
    lasted_s = []
    ended = Admission.ended

    def note_end(admission, applicant, turn, seconds, **outcome):
        lasted_s.append(seconds)
        ended(admission, applicant, turn, seconds, **outcome)

    async def book(system, number):
        await atomically(*(system.get(Diary, f"{number}-{night}").note(3) for night in range(3)))

    async def story(world):
        (node,) = world.nodes
        delay_appends(node.system, monkeypatch, seconds=0.01, turns=4)
        await offer(world, node, lambda system, number: book(system, f"calm-{number}"), rate=70, seconds=1)
        await offer(world, node, book, rate=200, seconds=5)

    monkeypatch.setattr(Admission, "ended", note_end)
    run(story)
    later_s = lasted_s[len(lasted_s) // 2 :]
    assert len(later_s) > 300
    assert max(later_s) < 1.1, "the window of 0.7 s, and the time of the further attempts"


async def book_two(system, first, second):
    await atomically(system.get(Quote, first).price_quickly(), system.get(Quote, second).price_quickly())


def test_a_journal_that_has_become_slow_refuses_no_transaction(monkeypatch):
    async def book(system, number):
        await book_two(system, f"a{number}", f"b{number}")

    async def story(world):
        (node,) = world.nodes
        load = asyncio.ensure_future(offer(world, node, book, rate=100, seconds=12))
        await asyncio.sleep(1)
        delay_appends(node.system, monkeypatch, seconds=0.3)
        return await load

    outcomes = run(story)
    assert set(names(outcomes)) == {"answered"}
    assert max(each.took_s for each in outcomes) < HOLD_S


@pytest.mark.parametrize(("commit_s", "size"), [(0.15, 800), (0.25, 300)])
def test_a_half_busy_node_with_a_slow_journal_serves_a_burst(monkeypatch, commit_s, size):
    async def price(system, number):
        await system.get(Quote, f"plain-{number % 50}").price()

    async def book(system, number):
        await book_two(system, f"a{number}", f"b{number}")

    async def book_another(system, number):
        await book(system, f"burst-{number}")

    async def story(world):
        (node,) = world.nodes
        delay_appends(node.system, monkeypatch, seconds=commit_s)
        load = asyncio.ensure_future(offer(world, node, price, rate=47, seconds=12))
        await offer(world, node, book, rate=15, seconds=4)
        burst = await offer(world, node, book_another, rate=size, seconds=1)
        await load
        return burst

    assert names(run(story)) == {"answered": size}


def test_a_frozen_node_hardly_delays_the_transactions_that_do_not_need_it(monkeypatch):
    async def story(world):
        caller, healthy, frozen = world.nodes
        healthy_ids = await ids_owned_by(world, healthy, Quote, 500)
        frozen_ids = await ids_owned_by(world, frozen, Quote, 500)
        for node in world.nodes:
            delay_appends(node.system, monkeypatch, seconds=0.05)

        async def book(system, number):
            ids = frozen_ids if number % 2 else healthy_ids
            await book_two(system, ids[number // 2], ids[-1 - number // 2])

        await offer(world, caller, book, rate=80, seconds=2)
        world.loop.pause(frozen.process)
        outcomes = await offer(world, caller, book, rate=80, seconds=6)
        world.loop.resume(frozen.process)
        return outcomes[::2]

    outcomes = run(story, nodes=3)
    assert set(names(outcomes)) == {"answered"}
    assert max(each.took_s for each in outcomes) < 1
