"""Overlapping commits: when they start, what they take, and what a failure of one does to the others."""

import asyncio
from dataclasses import dataclass, field
from statistics import mode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorkit.errors import AppendUncertain, JournalUnavailable
from actorkit.journal.engine.shard_locks import ShardLocks
from actorkit.journal.records import Append, Appended
from actorkit.journal.settings import WriterSettings
from actorkit.journal.writer import GroupCommit
from actorkit.testing.simulation.loop import SimulatedLoop
from tests.support.tuning import tuned


def append(shard, number=0, *, is_joined=False):
    return Append(shard, 1, f"pool/{shard}", 0, (), number, b"", is_joined=is_joined)


@dataclass
class Store:
    """Takes ``latency_s()`` for each commit, and fails the test if two in flight share a shard."""

    latency_s: object = lambda batch: 0.005
    fails: object = lambda batch: False
    connections: int = 4
    commits_max: int = 4
    pipelined = False
    batches: list = field(default_factory=list)
    in_flight: list = field(default_factory=list)
    in_flight_max: int = 0
    shared: bool = False

    def has_room_for(self, commits, shard):
        return len(self.in_flight) + commits <= self.connections

    async def append(self, batch):
        shards = {each.shard for each in batch}
        self.shared |= any(shards & other for other in self.in_flight)
        self.batches.append(batch)
        self.in_flight.append(shards)
        self.in_flight_max = max(self.in_flight_max, len(self.in_flight))
        try:
            await asyncio.sleep(self.latency_s(batch))
        finally:
            self.in_flight.remove(shards)
        if self.fails(batch):
            raise JournalUnavailable("down")
        return [Appended(each.time_us) for each in batch]


def on_virtual_time(story):
    loop = SimulatedLoop()
    try:
        return loop.run_until_complete(story())
    finally:
        loop.close()


async def stored(writer, each):
    result = asyncio.get_running_loop().create_future()
    writer.submit(each, result.set_result)
    return await result


def latencies_s(store, arrivals):
    """How long each append takes. ``arrivals`` has its time and its shard."""

    async def arrive(writer, at_s, shard):
        await asyncio.sleep(at_s)
        began_s = asyncio.get_running_loop().time()
        await stored(writer, append(shard))
        return round(asyncio.get_running_loop().time() - began_s, 4)

    async def story():
        writer = GroupCommit(store)
        return await asyncio.gather(*(arrive(writer, *each) for each in arrivals))

    return on_virtual_time(story)


def steady_batches(store, shards, *, rounds=40):
    """The sizes of the later batches, if a caller for each of the ``shards`` appends again as soon as it can."""

    async def call(writer, number, shard):
        for _ in range(rounds):
            await stored(writer, append(shard))
            # The callers of one batch come back one by one.
            await asyncio.sleep(number * 1e-6)

    async def story():
        writer = GroupCommit(store)
        await asyncio.gather(*(call(writer, *each) for each in enumerate(shards)))

    on_virtual_time(story)
    third = len(store.batches) // 3
    return [len(batch) for batch in store.batches[third : 2 * third]]


def test_an_append_waits_for_one_commit_unless_its_shard_is_in_flight():
    assert latencies_s(Store(), [(0, 0), (0.001, 1), (0.002, 0), (0.003, 2)]) == [0.005, 0.005, 0.008, 0.005]


@pytest.mark.parametrize("limit", ["commits_max", "connections"])
def test_no_more_commits_overlap_than_the_store_can_take(limit):
    store = Store(**{limit: 2})
    first, second, third = latencies_s(store, [(0, 0), (0.001, 1), (0.002, 2)])
    assert first == second == 0.005
    assert 0.005 < third < 0.01
    assert store.in_flight_max == 2


@pytest.mark.parametrize(("latency_s", "cpu_share"), [(0.0004, 0), (0.005, 0.9), (0.03, 0.9)])
def test_commits_do_not_overlap_if_the_node_hardly_waits_for_them(latency_s, cpu_share, monkeypatch):
    monkeypatch.setattr(SimulatedLoop, "cpu_time", lambda loop: cpu_share * loop.time())
    store = Store(lambda batch: latency_s)
    lone = [(n / 10, 0) for n in range(9)]
    latencies_s(store, [*lone, *((1 + n * latency_s / 4, n) for n in range(20))])
    assert store.in_flight_max == 1


def test_commits_do_not_overlap_if_they_take_far_longer_than_the_quickest():
    """As on a machine whose processors the node shares with the database."""
    latency_s = iter([0.003, *[0.02] * 99])
    store = Store(lambda batch: next(latency_s))
    lone = [(n / 10, 0) for n in range(10)]
    latencies_s(store, [*lone, *((1 + n / 200, n) for n in range(20))])
    assert store.in_flight_max == 1


@pytest.mark.parametrize(("cpu_share", "later_sizes"), [(0, [32, 32]), (0.9, [64])])
def test_a_node_that_was_busy_through_a_long_commit_keeps_a_crowd_in_one_batch(cpu_share, later_sizes, monkeypatch):
    monkeypatch.setattr(SimulatedLoop, "cpu_time", lambda loop: cpu_share * loop.time())
    store = Store(lambda batch: 0.03)
    latencies_s(store, [(0, 0), *((1, shard) for shard in range(64))])
    assert [len(batch) for batch in store.batches[1:]] == later_sizes


def test_very_slow_commits_run_alone_so_that_load_control_can_judge_them():
    store = Store(lambda batch: 0.2)
    latencies_s(store, [(0, 0), *((1 + n / 100, n) for n in range(100))])
    assert store.in_flight_max == 1


@pytest.mark.parametrize(("callers", "groups"), [(4, 4), (16, 4), (64, 2)])
def test_steady_callers_form_groups_that_are_all_in_flight(callers, groups):
    store = Store()
    sizes = steady_batches(store, range(callers))
    assert mode(sizes) == callers / groups
    assert store.in_flight_max >= groups


@pytest.mark.parametrize(
    ("store", "shards"), [(Store(connections=1), range(64)), (Store(), [7] * 64), (Store(), [7] * 50 + [*range(14)])]
)
def test_a_batch_is_not_split_if_its_halves_cannot_overlap(store, shards):
    latencies_s(store, [(0, shard) for shard in shards])
    assert [len(batch) for batch in store.batches] == [64]


def test_a_commit_that_is_overdue_neither_delays_nor_fails_a_later_one():
    async def story():
        writer = GroupCommit(Store(lambda batch: 60 if batch[0].shard == 0 else 0.005))
        stuck = asyncio.ensure_future(stored(writer, append(0)))
        await asyncio.sleep(0.001)
        for number in range(3):
            assert await stored(writer, append(1, number)) == Appended(number)
        assert not stuck.done()
        assert isinstance(await stuck, AppendUncertain)
        assert await stored(writer, append(1, 3)) == Appended(3)
        await writer.close()

    on_virtual_time(story)


@given(
    bursts=st.lists(
        st.tuples(st.sampled_from([0, 0.001, 0.004]), st.lists(st.tuples(st.integers(0, 11), st.integers(1, 3)))),
        max_size=12,
    ),
    batch_max=st.sampled_from([1, 3, 4096]),
    random=st.randoms(use_true_random=True),
)
def test_each_shard_sees_its_appends_in_order_and_one_commit_at_a_time(bursts, batch_max, random):
    failed = set()

    def fails(batch):
        if random.random() < 0.8:
            return False
        failed.update(each.time_us for each in batch)
        return True

    store = Store(lambda batch: random.uniform(0.001, 0.01), fails)
    submitted = []
    results = []

    async def story():
        writer = GroupCommit(store, settings=tuned(WriterSettings, batch_max_appends=batch_max, close_timeout_s=60))
        for pause_s, runs in bursts:
            await asyncio.sleep(pause_s)
            for shard, length in runs:
                for n in range(length):
                    each = append(shard, len(submitted), is_joined=n > 0)
                    submitted.append(each)
                    writer.submit(each, lambda result, each=each: results.append((each, result)))
        await writer.close()

    on_virtual_time(story)
    assert not store.shared
    assert store.in_flight_max <= store.commits_max
    assert not any(batch[0].is_joined for batch in store.batches)
    sent = [each for batch in store.batches for each in batch]
    by_shard = sorted(submitted, key=lambda each: each.shard)
    assert sorted(sent, key=lambda each: each.shard) == by_shard
    assert sorted((each for each, _ in results), key=lambda each: each.shard) == by_shard
    assert {each.time_us for each, result in results if result != Appended(each.time_us)} == failed


def test_batches_take_the_locks_of_a_shard_in_order_even_if_one_between_them_is_cancelled():
    locks = ShardLocks()
    order = []

    async def hold(name, shards, lasts_s):
        async with locks.of([append(shard) for shard in shards]):
            order.append(name)
            await asyncio.sleep(lasts_s)
            order.append(f"{name} ends")

    async def story():
        batches = [("a", [0], 3), ("cancelled", [0, 1], 1), ("b", [0], 1), ("c", [1], 1), ("d", [2], 9)]
        tasks = [asyncio.ensure_future(hold(*each)) for each in batches]
        await asyncio.sleep(1)
        tasks[1].cancel()
        await asyncio.wait(tasks)

    on_virtual_time(story)
    assert order == ["a", "d", "c", "c ends", "a ends", "b", "b ends", "d ends"]
    assert len(locks) == 0
