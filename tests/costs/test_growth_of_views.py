"""Counts what views cost a cluster at two sizes, on virtual time. The cost must not grow faster than the job."""

import asyncio
from collections import Counter
from random import Random

import pytest

import actorkit
from tests.costs.counting import counted_calls
from tests.costs.growth import assert_no_growth, at_two_sizes
from tests.readmodel.shop import (
    Item,
    every,
    for_each,
    metered,
    now,
    on,
    running,
    settled,
    shown,
    start,
    stock_all,
    stop,
)

pytestmark = pytest.mark.thorough


def ids(count, prefix="i"):
    return [f"{prefix}{number}" for number in range(count)]


async def shop(clusters, items, *, nodes=3, shards=4):
    cluster = await clusters(Item, nodes=nodes, shards=shards)
    await settled(cluster)
    await stock_all(cluster, ids(items))
    # The log positions are recorded meanwhile.
    await asyncio.sleep(3)
    return cluster


def busiest(cluster):
    return max(running(cluster), key=lambda node: len(node.system.region.served_shards)).name


async def hand_off(cluster):
    await stop(cluster, busiest(cluster))
    await asyncio.sleep(1)
    await settled(cluster)


async def crash(cluster):
    cluster.crash(busiest(cluster))
    await asyncio.sleep(1.5)
    await settled(cluster)


async def cold_start(cluster):
    for node in running(cluster):
        await stop(cluster, node.name)
    with metered() as counts:
        for node in cluster.world.nodes:
            node.start()
        await every(lambda: len(running(cluster)) == len(cluster.world.nodes))
        await settled(cluster)
    return counts


@pytest.mark.parametrize("change", [hand_off, crash])
def test_a_change_of_owner_costs_nothing_for_each_entity(change):
    async def scenario(clusters, items):
        cluster = await shop(clusters, items)
        with metered() as counts:
            await change(cluster)
        assert all(len(shown(node)) == items for node in running(cluster))
        return counts

    small, large = at_two_sizes(scenario, 60)
    assert large["replayed"] == 0
    assert_no_growth(small, large, "reads", "records")
    # The number of periodic digests varies. Sending the moved values again would take over 5,000 bytes.
    assert_no_growth(small, large, "gossip_bytes", slack=500)


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("change", [pytest.param(hand_off, marks=pytest.mark.long), crash])
def test_a_change_of_owner_costs_no_more_after_a_longer_load(change):
    async def scenario(clusters, seconds):
        cluster, random = await shop(clusters, 20, shards=1), Random(1)
        calls = []
        # A commit takes longer than the pause, so the shard is never idle.
        for _ in range(seconds * 400):
            calls.append(asyncio.ensure_future(cluster.get(Item, f"i{random.randrange(20)}").stock(1)))
            await asyncio.sleep(1 / 400)
        with metered() as counts:
            await change(cluster)
        await asyncio.gather(*calls, return_exceptions=True)
        return counts

    _, large = at_two_sizes(scenario, 1)
    last_two_intervals = 2 * 2 * 400
    # Not all records: an entity that is activated or replayed reads its own events, back to its last snapshot.
    assert 0 < large["log_records"] < last_two_intervals
    assert large["replayed"] <= 20


def test_a_joining_node_copies_the_values_once_and_keeps_the_others_fresh():
    async def scenario(clusters, items):
        cluster = await shop(clusters, items, nodes=2)
        await stop(cluster, "node-2")
        await settled(cluster)
        staying, oldest_s = cluster.node("node-1").system, 0
        with metered() as counts:
            joining = await start(cluster, "node-2")
            while joining.system.ready is not None:
                oldest_s = max(oldest_s, staying.read_model_age_s)
                await asyncio.sleep(0.01)
        assert len(shown(joining)) == items
        assert oldest_s < 0.5
        counts["gossip_bytes"] /= items
        return counts

    small, large = at_two_sizes(scenario, 60)
    assert large["replayed"] == 0
    assert large["gossip_bytes"] <= small["gossip_bytes"]
    assert_no_growth(small, large, "reads", "records")


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_cold_start_reads_entities_in_groups(nodes):
    async def scenario(clusters, items):
        cluster = await shop(clusters, items, nodes=nodes)
        counts = await cold_start(cluster)
        assert all(len(shown(node)) == items for node in running(cluster))
        assert counts["replayed"] < 2 * items
        return counts

    assert_no_growth(*at_two_sizes(scenario, 60), "reads", slack=2)


def test_a_cold_start_does_not_read_a_long_history_again():
    async def scenario(clusters, commands):
        cluster = await shop(clusters, 2, nodes=1)
        for _ in range(commands):
            await cluster.get(Item, "i0").stock_singly(1_000)
        counts = await cold_start(cluster)
        assert shown(running(cluster)[0]) == {"i0": 1_000 * commands + 1, "i1": 1}
        return counts

    small, large = at_two_sizes(scenario, 2)
    assert_no_growth(small, large, "records", "replayed")
    # Only the larger journal is worth the two reads that look for a view checkpoint.
    assert large["reads"] <= small["reads"] + 2


def test_deleted_entities_cost_nothing_lasting():
    async def scenario(clusters, deleted):
        cluster = await shop(clusters, 10, nodes=2)
        systems = [node.system for node in running(cluster)]
        stalled_readers = [system.view(Item.units).changes() for system in systems]
        await stock_all(cluster, ids(deleted, "gone"))
        await for_each(cluster, ids(deleted, "gone"), lambda item: item.discard())
        await asyncio.sleep(16)
        for system, reader in zip(systems, stalled_readers, strict=True):
            values = system.read_model.tables.get("item", "units").values
            assert system.read_model.replicator.catalog.keys == 10
            assert len(values.entries) == 10
            assert not values._value_versions
            assert len(values._log) == 0
            assert reader.ready(10) == []
        return await cold_start(cluster)

    assert_no_growth(*at_two_sizes(scenario, 30), "reads", "records", "replayed", "gossip_bytes")


def _read_model_calls(calls):
    return sum(count for name, count in calls.items() if name.startswith(("actorkit.readmodel", "pycrdt")))


async def one_change(cluster, id):
    began_s = now()
    with metered() as counts, counted_calls() as calls:
        version = await cluster.get(Item, id).stock(1)
        while any(node.system.view(Item.units).get(id).version < version for node in running(cluster)):
            await asyncio.sleep(0.005)
    assert now() - began_s < 0.1
    return Counter(gossip_bytes=counts["gossip_bytes"], calls=_read_model_calls(calls), reads=counts["reads"])


async def cheapest_change(cluster):
    """Periodic work falls into some changes."""
    each = [await one_change(cluster, id) for id in ids(3)]
    return min(each, key=lambda counts: counts["calls"])


def test_one_change_costs_the_same_in_a_larger_shard_with_more_history():
    async def scenario(clusters, items):
        cluster = await shop(clusters, items, shards=1)
        await stock_all(cluster, ids(items)[::2])
        await asyncio.sleep(0.1)
        return await cheapest_change(cluster)

    assert_no_growth(*at_two_sizes(scenario, 60), "gossip_bytes", "calls", "reads")


@pytest.mark.slow
def test_one_change_costs_the_same_for_each_further_node():
    async def scenario(clusters, peers):
        counts = await cheapest_change(await shop(clusters, 3, nodes=peers + 1))
        return {name: count / peers for name, count in counts.items()}

    assert_no_growth(*at_two_sizes(scenario, 1), "gossip_bytes", "calls")


def test_idle_shards_send_nothing():
    async def scenario(clusters, shards):
        cluster = await shop(clusters, 30, shards=shards)
        with metered() as counts:
            await asyncio.sleep(3)
        assert all(node.system.read_model_age_s < 0.5 for node in running(cluster))
        return counts

    assert_no_growth(*at_two_sizes(scenario, 12), "gossip_bytes", "reads")


@pytest.mark.parametrize("others", ["living", "deleted"])
def test_a_command_and_a_transaction_cost_no_more_beside_more_entities(others):
    async def twenty(call):
        with metered() as counts, counted_calls() as calls:
            for _ in range(20):
                await call()
            # The values are replicated meanwhile.
            await asyncio.sleep(0.05)
        counts["calls"] = calls.total()
        return counts

    async def scenario(clusters, items):
        cluster = await shop(clusters, 2)
        await stock_all(cluster, ids(items, "other"))
        if others == "deleted":
            await for_each(cluster, ids(items, "other"), lambda item: item.discard())
        await asyncio.sleep(0.1)
        one, other = (cluster.get(Item, id) for id in ids(2))
        command = await twenty(lambda: one.stock(1))
        transaction = await twenty(lambda: cluster.atomically(one.stock(1), other.stock(1)))
        return command, transaction

    for small, large in zip(*at_two_sizes(scenario, 30), strict=True):
        assert_no_growth(small, large, "calls", "reads", "records")


async def read_with_a_token(cluster, readers):
    """Count what it costs a node to wait for a write on another node."""
    with actorkit.writes() as written:
        await cluster.get(Item, "i0").stock(1)
    node = next(each for each in running(cluster) if not each.system.region.shard_of("item/i0").direct)

    async def read():
        await asyncio.gather(*(node.system.view(Item.units).caught_up(written.token) for _ in range(readers)))

    with metered() as counts, counted_calls() as calls:
        await on(node, read())
    counts["calls"] = calls.total()
    return counts


def test_a_read_with_a_token_costs_no_more_beside_more_entities():
    async def scenario(clusters, items):
        cluster = await shop(clusters, items)
        # A periodic round of gossip may fall into one of the reads.
        reads = [await read_with_a_token(cluster, readers=20) for _ in range(3)]
        return sorted(reads, key=lambda counts: counts["gossip_bytes"])[1]

    small, large = at_two_sizes(scenario, 30)
    assert_no_growth(small, large, "calls", "gossip_bytes")
    assert large["reads"] == 0


def test_readers_with_tokens_share_their_requests():
    async def scenario(clusters, readers):
        return await read_with_a_token(await shop(clusters, 1), readers)

    small, large = at_two_sizes(scenario, 50)
    assert_no_growth(small, large, "gossip_bytes")
    assert large["calls"] <= 10 * small["calls"]
