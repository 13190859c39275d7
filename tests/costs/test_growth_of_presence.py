"""What presence costs at two sizes, and that its memory returns after many joins and leaves."""

import asyncio
import gc
import sys
from dataclasses import dataclass

import pytest

from actorkit import Presence, by, by_range
from actorkit.readmodel.presence_state import SLICE
from actorkit.testing import SimulatedClusters
from tests.costs.counting import counted_calls
from tests.costs.growth import assert_no_growth, at_two_sizes
from tests.readmodel.shop import Item, every, on, settled
from tests.readmodel.vans import inside, put, view_of

pytestmark = pytest.mark.thorough


@dataclass(frozen=True)
class Seen:
    room: str
    since: int


online = Presence("online", Seen, indexes=[by("room"), by_range("since")])


async def crowded(clusters, entries):
    cluster = await clusters(Item, nodes=2, shards=2)
    await settled(cluster)
    a, b = cluster.world.nodes
    for number in range(entries):
        put(a, f"user-{number}", Seen(f"room-{number % 7}", number), presence=online)
    await every(lambda: len(view_of(b, online)) == entries)
    return cluster, a, b


def test_a_write_costs_no_more_among_many_entries():
    async def scenario(clusters, entries):
        _, a, b = await crowded(clusters, entries)
        with counted_calls() as calls:
            for number in range(50):
                put(a, f"new-{number}", Seen("lobby", number), presence=online)
            await every(lambda: len(view_of(b, online)) == entries + 50)
        return {"calls": sum(count for name, count in calls.items() if name.startswith("actorkit.readmodel."))}

    assert_no_growth(*at_two_sizes(scenario, 100), "calls")


def test_the_entries_of_a_dead_node_leave_in_slices():
    async def scenario(clusters):
        cluster, a, b = await crowded(clusters, 3 * SLICE)
        view = view_of(b, online)
        cluster.crash(a.name)
        while size := len(view):
            await asyncio.sleep(0.0005)
            assert size - len(view) <= SLICE

    clusters = SimulatedClusters(1)
    clusters.run(scenario(clusters))


async def join_and_leave(system, numbers):
    holds = [online.hold(system, f"socket-{number}", Seen(f"room-{number}", number)) for number in numbers[::2]]
    for each in holds:
        await each.__aenter__()
    for number in numbers[1::2]:
        online.set(system, f"van-{number}", Seen(f"room-{number}", number), ttl_s=3600 if number % 4 == 1 else 2)
    await asyncio.sleep(2)
    for each in holds:
        await each.__aexit__(None, None, None)
    for number in numbers[1::4]:
        online.remove(system, f"van-{number}")
    await asyncio.sleep(2)


def size_bytes(root):
    """The size of an object with all its data, the unused capacity of dicts and sets included."""
    sizes = {}
    left = [root]
    while left:
        each = left.pop()
        if id(each) not in sizes and not callable(each) and not isinstance(each, asyncio.AbstractEventLoop):
            sizes[id(each)] = sys.getsizeof(each)
            left += gc.get_referents(each)
    return sum(sizes.values())


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("joins", "at_once"),
    [pytest.param(12_000, 4_000, marks=pytest.mark.slow), pytest.param(1_000_000, 40_000, marks=pytest.mark.long)],
)
def test_memory_returns_after_many_joins_and_leaves(joins, at_once):
    async def scenario(clusters):
        _, a, b = await crowded(clusters, 0)
        with inside(a):
            stalled = view_of(a, online).changes()
        reading = view_of(b, online).changes(where=lambda seen: True)

        async def read():
            while await reading.batch(1000):
                pass

        b._loop.start_in(b.process, read(), name="reader")
        gc.collect()
        blocks = sys.getallocatedblocks()
        for first in range(0, joins, at_once):
            await on(a, join_and_leave(a.system, range(first, first + at_once)))
        await asyncio.sleep(35)
        gc.collect()
        assert len(view_of(a, online)) == len(view_of(b, online)) == 0
        assert stalled.ready(1) == []
        assert sys.getallocatedblocks() - blocks < 10_000
        for node in a, b:
            host = node.system.presences
            assert size_bytes(host._tables) < 20_000
            assert size_bytes(host.state) < 20_000
            assert host._timer_s == float("inf")
        reading.close()

    clusters = SimulatedClusters(1)
    clusters.run(scenario(clusters))
