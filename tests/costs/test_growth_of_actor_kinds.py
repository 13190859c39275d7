"""A StateActor's costs do not grow with its past, and a ShardedActor's do not grow with the number of instances."""

import asyncio
from collections import Counter
from datetime import timedelta

import pytest

from actorkit import ShardedActor, State, StateActor, command, query
from actorkit._base.ids import shard_of
from actorkit.testing import ActorSystems
from actorkit.testing.simulation.store import StoreConnection
from tests.costs.counting import counted_calls, counting_journal, stored_bytes
from tests.costs.growth import assert_no_growth

pytestmark = pytest.mark.thorough

IDS = 5


class Reading(State):
    value: int = 0


class Meter(StateActor[Reading], name="growth-meter"):
    @command
    def add(self) -> int:
        self.state.value += 1
        return self.state.value

    @query
    def value(self) -> int:
        return self.state.value


class Track(State):
    points: bytes = b""
    reports: int = 0


class Tracker(StateActor[Track], name="growth-tracker"):
    @command
    def report(self, size_bytes: int) -> None:
        self.state.points = bytes(size_bytes)
        self.state.reports += 1


class Link(ShardedActor, name="growth-link", idle=timedelta(hours=1)):
    @command
    async def ping(self) -> None:
        await asyncio.sleep(0)


class Tab(ShardedActor[Reading], name="growth-tab", idle=timedelta(hours=1)):
    @query
    def value(self) -> int:
        return self.state.value


def at_two_sizes(scenario, small):
    counts = []
    for size in (small, 10 * small):
        systems = ActorSystems()
        counts.append(systems.run(scenario(systems, size)))
    return counts


async def updated_meters(systems, updates):
    operations = Counter()
    journal = counting_journal(operations)
    system = await systems(Meter, journal=journal)
    meters = [system.get(Meter, str(number)) for number in range(IDS)]
    for _ in range(updates):
        await asyncio.gather(*(meter.add() for meter in meters))
        await asyncio.sleep(1)
    await asyncio.sleep(60)
    counts = {"stored bytes": (await stored_bytes(journal)).total()}
    with counted_calls() as calls:
        for meter in meters:
            await meter.add()
    counts["calls of a command"] = calls.total()
    await system.stop()

    system = await systems(Meter, journal=journal)
    await asyncio.sleep(5)
    operations.clear()
    with counted_calls() as calls:
        assert await system.get(Meter, "0").value() == updates + 1
    counts["calls of an activation"] = calls.total()
    counts["reads of an activation"] = operations.total()
    return counts


def test_a_state_actor_stays_level_under_updates():
    small, large = at_two_sizes(updated_meters, 100)
    assert small["stored bytes"] > 0
    assert_no_growth(small, large, *small)


async def keyed_trackers(systems, updates, state_bytes=300):
    operations = Counter()
    journal = counting_journal(operations)
    system = await systems(Tracker, journal=journal)
    trackers = [system.get(Tracker, str(number)) for number in range(IDS)]

    async def report(keys):
        for key in keys:
            await asyncio.gather(*(each.report.options(idempotency_key=f"{key:04}")(state_bytes) for each in trackers))
            await asyncio.sleep(1)
        await asyncio.sleep(20)

    await report(range(updates))
    sizes = await stored_bytes(journal)
    counts = {"bytes of a key": sizes[""] / updates / IDS, "bytes of states": sizes["actorkit.Checkpoint"]}
    assert counts["bytes of states"] < 2 * IDS * state_bytes
    with counted_calls() as calls:
        await report(range(updates, updates + 10))
    counts["calls of commands and their removal"] = calls.total()
    return counts


def test_a_state_actor_with_a_key_on_every_command_keeps_only_outcomes():
    small, large = at_two_sizes(keyed_trackers, 20)
    assert_no_growth(small, large, *small)
    small, large = at_two_sizes(lambda systems, size: keyed_trackers(systems, 20, size), 3_000)
    assert large["bytes of a key"] == small["bytes of a key"] > 0


async def many_links(systems, instances):
    operations = Counter()
    system = await systems(Link, journal=counting_journal(operations))
    await asyncio.sleep(5)
    counts = {}

    operations.clear()
    with counted_calls() as calls:
        for number in range(instances):
            await system.get(Link, str(number)).ping()
    counts["calls of an activation"] = calls.total() / instances
    counts["journal operations of all activations"] = operations.total()

    with counted_calls() as calls:
        for number in range(50):
            await system.get(Link, str(number)).ping()
    counts["calls of a call"] = calls.total()

    with counted_calls() as calls:
        await asyncio.sleep(600)
    counts["calls of ten idle minutes"] = calls.total()

    with counted_calls() as calls:
        system.sharded.counts()
    counts["calls of a scrape"] = calls.total()

    assert system.sharded.counts()["growth-link"].active == instances
    with counted_calls() as calls:
        await asyncio.sleep(2 * 3600)
    counts["calls of a passivation"] = calls.total() / instances
    assert system.sharded.counts()["growth-link"].active == 0
    return counts


def test_a_sharded_actor_costs_the_same_among_many():
    small, large = at_two_sizes(many_links, 100)
    assert_no_growth(small, large, *small)


async def test_a_node_looks_for_no_states_in_a_partition_in_which_it_has_no_shard(simulated_cluster, monkeypatch):
    cluster = await simulated_cluster(Meter, nodes=2, partitions=2, shards=2)
    await asyncio.sleep(3)
    listings = Counter()
    forward = StoreConnection._forward

    def counted(self, method, /, *args, **options):
        if method == "read_origins":
            listings[self] += 1
        return forward(self, method, *args, **options)

    monkeypatch.setattr(StoreConnection, "_forward", counted)
    (owner,) = [node.system for node in cluster.world.nodes if node.system.region.shards[1].epoch]
    id = next(id for id in "abcdefgh" if shard_of(f"growth-meter/{id}", 2) == 1)
    for _ in range(20):
        await owner.get(Meter, id).add()
        await asyncio.sleep(1)
    other, own = [each.store for each in owner.region.services.store.partitions.all]
    assert listings[own] > 0
    assert listings[other] == 0
    await asyncio.sleep(150)
    assert len(await owner.store.read_stream(f"growth-meter/{id}", after=0, limit=100)) == 1


async def new_tabs(systems, count):
    operations = Counter()
    system = await systems(Tab, journal=counting_journal(operations))
    assert await system.get(Tab, "first").value() == 0
    await asyncio.sleep(60)
    operations.clear()
    assert await asyncio.gather(*(system.get(Tab, str(id)).value() for id in range(count))) == [0] * count
    await asyncio.sleep(60)
    return {"commits": operations["append"], "reads of one entity": operations["read_stream"]}


def test_new_stored_actors_share_their_commits_and_need_no_read_of_their_own():
    small, large = at_two_sizes(new_tabs, 20)
    assert 0 < large["commits"] <= 10
    assert_no_growth(small, large, "reads of one entity")


async def inherited_meters(systems, count):
    operations = Counter()
    journal = counting_journal(operations)
    first = await systems(Meter, journal=journal)
    for key in "ab":
        meters = [first.get(Meter, str(id)) for id in range(count)]
        await asyncio.gather(*(meter.add.options(idempotency_key=key)() for meter in meters))
    await asyncio.sleep(60)
    await first.stop()

    second = await systems(Meter, journal=journal)
    assert await second.get(Meter, "0").value() == 2
    operations.clear()
    await second.retention.sweep()
    return operations


def test_a_new_node_reads_no_records_of_entities_that_only_wait_for_their_keys():
    small, large = at_two_sizes(inherited_meters, 20)
    assert large["read_oldest"] == 0
    assert large["read_outcomes"] == 0
    assert small["read_beginnings"] > 0
    assert_no_growth(small, large, "read_beginnings", "read_origins")
