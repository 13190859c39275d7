"""Changes of owner and of program while journal reads are slow, as they are with many or large entities."""

import asyncio
from unittest.mock import patch

import pytest

from actorkit._base.ids import PersistenceId, shard_of
from actorkit.readmodel.replaying.journal_reader import JournalReader
from actorkit.readmodel.replication.replicator import Replicator
from tests.partitions.lost_writes import lose_writes
from tests.readmodel import shop
from tests.readmodel.shop import (
    FORGOTTEN_S,
    IDS,
    Item,
    ItemInWords,
    ItemWithDouble,
    every,
    for_each,
    on,
    running,
    settled,
    shown,
    start,
    stock_all,
    stocked,
    stop,
)

pytestmark = pytest.mark.thorough


def slow_reads_of(node, may_read):
    """A fill that takes a while on one node, as it does with many entities."""
    read_together = JournalReader.read_together

    async def held(self, streams):
        if streams and node.up and self._views is node.system.read_model:
            await every(may_read.is_set)
        return await read_together(self, streams)

    return patch.object(JournalReader, "read_together", held)


async def test_withheld_keys_are_shown_when_the_owner_has_the_view_again(simulated_cluster):
    cluster = await simulated_cluster(ItemWithDouble, nodes=3, shards=16)
    await settled(cluster)
    await stock_all(cluster, IDS)
    await stop(cluster, "node-1")
    await start(cluster, "node-1", Item)  # mid-deploy: one node lacks `double`
    await settled(cluster)
    await stop(cluster, "node-3")
    await asyncio.sleep(5)
    may_read = asyncio.Event()
    with slow_reads_of(cluster.node("node-3"), may_read):
        node = await start(cluster, "node-3")
        await asyncio.sleep(1)
        await stop(cluster, "node-1")
        await asyncio.sleep(1)
        may_read.set()
        await settled(cluster)
    await asyncio.sleep(3)
    view = node.system.view(ItemWithDouble.double)
    assert len(view) == len(IDS), (node.system.ready, view.incomplete, node.system.read_model_age_s)


async def test_a_joining_node_removes_no_entry_from_other_views(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=3, shards=16)
    await settled(cluster)
    await stock_all(cluster, IDS)
    await stop(cluster, "node-3")
    may_read = asyncio.Event()
    with slow_reads_of(cluster.node("node-3"), may_read):
        await start(cluster, "node-3", ItemInWords)
        await asyncio.sleep(1)
        await stop(cluster, "node-1")
        await stock_all(cluster, [f"other{number}" for number in range(60)])
        await asyncio.sleep(1)
        old = cluster.node("node-2").system
        view = old.view(Item.units)
        seen = len(view.items().keys() & IDS), old.ready, view.incomplete
        may_read.set()
    assert seen[0] == len(IDS), seen


async def stock(node, id):
    await node.system.get(Item, id).stock(1)


async def load(node, stop_now, pause_s=0.004):
    n = 0
    while not stop_now.is_set():
        n += 1
        await stock(node, IDS[n % len(IDS)])
        await asyncio.sleep(pause_s)


@pytest.mark.slow
async def test_a_node_with_a_retyped_view_becomes_ready_under_load(simulated_cluster):
    cluster = await stocked(simulated_cluster, 3)
    await stop(cluster, "node-3")
    done, first = asyncio.Event(), cluster.node("node-1")
    for _ in range(8):
        first._loop.start_in(first.process, load(first, done), name="load")
    node = await start(cluster, "node-3", ItemInWords)
    probes = []
    await asyncio.sleep(2)
    for _ in range(100):
        await asyncio.sleep(0.037)
        probes.append(node.system.read_model.not_ready)
        node.system.read_model._was_ready = False  # each probe as if it were the first
    done.set()
    assert probes.count(None) == 100, (node.system.read_model_age_s, len(shown(node, ItemInWords.units)))


async def test_no_value_stays_stale_after_the_rollback_of_a_retyped_view(simulated_cluster):
    cluster = await simulated_cluster(ItemInWords, nodes=3, shards=16)
    await settled(cluster)
    await stock_all(cluster, IDS)
    for name in ("node-1", "node-2"):
        await stop(cluster, name)
        await start(cluster, name, Item)
        await settled(cluster)
    read_together = JournalReader.read_together

    async def slow(self, streams):  # the answer takes a while to arrive and be folded
        left = await read_together(self, streams)
        await asyncio.sleep(0.3 if streams else 0)
        return left

    with patch.object(JournalReader, "read_together", slow):
        await stock_all(cluster, IDS)
        await asyncio.sleep(0.3)
        await stock_all(cluster, IDS)
        await asyncio.sleep(0.26)
        await stop(cluster, "node-3")
        await settled(cluster)
    await asyncio.sleep(3)
    for node in running(cluster):
        stale = {id: units for id, units in shown(node).items() if units != 3}
        assert not stale, (node.name, node.system.view(Item.units).incomplete, node.system.read_model_age_s)


async def test_a_removed_view_leaves_no_keys(simulated_cluster):
    cluster = await simulated_cluster(ItemWithDouble, nodes=2, shards=4)
    await settled(cluster)
    await stock_all(cluster, IDS)
    for name in ("node-1", "node-2") * 2:
        await stop(cluster, name)
        await start(cluster, name, Item)
        await settled(cluster)
    await for_each(cluster, IDS, lambda item: item.discard())
    await asyncio.sleep(2 * FORGOTTEN_S)
    assert [node.system.read_model.replicator.catalog.keys for node in running(cluster)] == [0, 0]


@pytest.mark.slow
@pytest.mark.parametrize("partition", [0, 1])
async def test_a_fail_over_during_a_deploy_keeps_the_entries_of_a_new_view(simulated_cluster, partition):
    cluster = await simulated_cluster(Item, nodes=2, shards=8, partitions=2)
    cluster.allow_errors("partition.unavailable")
    await settled(cluster)
    await stock_all(cluster, IDS)
    await stop(cluster, "node-2")
    node = await start(cluster, "node-2", ItemWithDouble)
    await settled(cluster)
    view, seen, lives = node.system.view(ItemWithDouble.double), set(), node.lives
    server = cluster.world.stores[partition]
    read_together = JournalReader.read_together

    async def slow(self, streams):
        await asyncio.sleep(1 if streams else 0)
        return await read_together(self, streams)

    with patch.object(JournalReader, "read_together", slow):
        lose_writes(server, server.disk.length)
        for _ in range(400):
            await asyncio.sleep(0.05)
            seen.add((len(view), node.system.ready is None, view.incomplete is None))
    assert node.lives == lives
    assert len(view) == len(IDS)
    assert all(size == len(IDS) or not complete for size, _, complete in seen), sorted(seen)


async def test_one_slow_replay_does_not_hold_up_the_take_over_of_other_shards(simulated_cluster):
    cluster = await simulated_cluster(Item, nodes=3, shards=8)
    await settled(cluster)
    await stock_all(cluster, IDS)
    await asyncio.sleep(5)
    node, model = cluster.node("node-1"), cluster.node("node-1").system.read_model
    id = next(f"big{n}" for n in range(99) if shard_of(f"item/big{n}", 8) in model._owned)
    mine = set(model._owned)

    async def slow(self, *args, **options):  # a large entity, or one in a slow archive
        await asyncio.sleep(30)

    async def request():
        model.unread(PersistenceId("item", id))

    with patch.object(JournalReader, "read_alone", slow):
        await on(node, request())
        await stop(cluster, "node-2")
        await asyncio.sleep(10)
        catalog = model.replicator.catalog

        async def ages():
            return {
                shard: round(catalog.age_s(shard, model._clock.lease_s()), 1) for shard in model._owned.keys() - mine
            }

        found = await on(node, ages())
    assert found
    assert max(found.values()) < 1, found


async def test_other_nodes_say_that_a_value_is_stale_which_its_owner_cannot_compute(simulated_cluster):
    cluster = await stocked(simulated_cluster, 3)
    cluster.allow_errors("readmodel.stream_skipped")
    await asyncio.sleep(5)
    owner = next(n for n in running(cluster) if shard_of("item/i7", 4) in n.system.read_model._owned)
    with patch.object(Replicator, "_send", lambda *_: None):
        await on(owner, stock(owner, "i7"))
        cluster.crash(owner.name)
    with patch.object(shop, "UNLUCKY", {"i7"}):
        await asyncio.sleep(8)
        states = [
            (n.name, shown(n).get("i7"), n.system.view(Item.units).incomplete, n.system.read_model_age_s)
            for n in running(cluster)
        ]
    assert all(units == 2 or why for _, units, why, _ in states), states
