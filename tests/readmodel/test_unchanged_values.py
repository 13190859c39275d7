"""A write that changes no value, such as a heartbeat, wakes no follower. The sleeps are on virtual time."""

import asyncio
from decimal import Decimal

import msgspec
import pytest

import actorkit
from actorkit import Presence, State, StateActor, by_range, command, published
from actorkit.persistence.indexes import declared_indexes
from actorkit.readmodel import View
from actorkit.readmodel.reading.lww_map import LwwMap


class Reading(State):
    sequence: int = 0
    free: int = 0


class Bays(msgspec.Struct, frozen=True):
    free: int


class CarPark(StateActor[Reading], name="reporting-car-park"):
    @command
    def report(self, sequence: int, free: int) -> None:
        self.state.sequence = sequence
        self.state.free = free

    @published
    def bays(self) -> Bays:
        return Bays(self.state.free)


wardens = Presence("reporting-wardens", Bays)


class Followers:
    """Collects the values that a live page and a subscriber get."""

    def __init__(self, view):
        self.pages = []
        self.changes = []
        self._tasks = [asyncio.create_task(self._follow(view)), asyncio.create_task(self._subscribe(view))]

    async def _follow(self, view):
        async for page in view.select().follow():
            self.pages += [entry.value for entry in page.entries.values()]

    async def _subscribe(self, view):
        async for change in view.changes(present=True):
            self.changes.append(change.entry.value)

    def stop(self):
        for task in self._tasks:
            task.cancel()


async def test_a_heartbeat_wakes_no_follower_on_any_node_and_its_version_counts(simulated_cluster):
    cluster = await simulated_cluster(CarPark, nodes=2)
    park = cluster.get(CarPark, "north")
    views = [node.system.view(CarPark.bays) for node in cluster.world.nodes]
    await park.report(1, 7)
    await asyncio.sleep(5)
    followers = [Followers(view) for view in views]
    await asyncio.sleep(1)
    for version in (2, 3):
        with actorkit.writes() as written:
            await park.report(version, 7)
        for view in views:
            await view.caught_up(written.token)
            assert view.get("north").version == version
            await view.wait_for("north", version=version, deadline_s=1)
            assert (await anext(view.select().follow())).entries["north"].version == version
        await asyncio.sleep(1)
    await park.report(4, 6)
    await asyncio.sleep(1)
    for each in followers:
        each.stop()
        assert each.pages == [Bays(7), Bays(6)]
        assert each.changes == [Bays(7), Bays(6)]


async def test_a_renewed_presence_wakes_no_follower(simulated_cluster):
    cluster = await simulated_cluster(CarPark, nodes=2)
    systems = [node.system for node in cluster.world.nodes]
    views = [system.view(wardens) for system in systems]
    await asyncio.sleep(5)
    followers = [Followers(view) for view in views]
    for free in (7, 7, 7, 7, 6):
        wardens.set(systems[0], "ann", Bays(free), ttl_s=3)
        await asyncio.sleep(1)
    for each in followers:
        each.stop()
        assert each.pages == [Bays(7), Bays(6)]
        assert each.changes == [Bays(7), Bays(6)]


@pytest.mark.parametrize(
    ("old", "new", "is_change"),
    [
        (Decimal("1.0"), Decimal("1.00"), True),
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}, True),
        ([1], [True], True),
        ([float("nan")], [float("nan")], False),
    ],
)
async def test_the_encoding_decides_what_is_a_change(old, new, is_change):
    values = LwwMap()
    values.publish("a", 1, old)
    changes = View(values).changes()
    values.publish("a", 2, new)
    assert bool(changes.ready(1)) == is_change


async def test_a_version_that_goes_back_in_a_fail_over_is_a_change():
    values = LwwMap()
    values.publish("a", 9, Bays(7))
    view = View(values)
    changes = view.changes()
    pages = view.select().follow()
    await anext(pages)
    values.begin_reload()
    values.publish("a", 5, Bays(7))
    assert changes.ready(1)[0].entry.version == 5
    assert (await anext(pages)).entries["a"].version == 5


async def test_two_entries_that_swap_their_values_and_places_make_a_new_page():
    few = Bays(1)
    many = Bays(2)
    values = LwwMap(indexed=declared_indexes("it", Bays, [by_range("free")]))
    values.publish("a", 1, few)
    values.publish("b", 1, many)
    pages = View(values).select().follow("free")
    assert list((await anext(pages)).entries) == ["a", "b"]
    values.publish("a", 2, many)
    values.publish("b", 2, few)
    assert list((await anext(pages)).entries) == ["b", "a"]
