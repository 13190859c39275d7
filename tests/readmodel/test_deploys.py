"""Views through deploys, restarts and deletions, on a simulated cluster."""

import asyncio
from functools import partial
from random import Random
from unittest.mock import AsyncMock, patch

import pytest

from actorkit import SystemSettings
from actorkit.errors import InvalidCursor, RecoveryFailed
from actorkit.readmodel.replaying import catching_up, journal_reader
from actorkit.readmodel.replaying.journal_reader import JournalReader
from actorkit.readmodel.replication import replicator
from actorkit.readmodel.settings import ReadModelSettings
from tests.readmodel import shop
from tests.readmodel.shop import (
    FORGOTTEN_S,
    IDS,
    Item,
    ItemInTenths,
    ItemInWords,
    ItemWithDouble,
    ItemWithoutSeven,
    ItemWithRestock,
    every,
    on,
    running,
    settled,
    shown,
    start,
    stock_all,
    stocked,
    stop,
)
from tests.support.tiers import slow_after
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough


async def restart_all(cluster):
    names = [node.name for node in running(cluster)]
    for name in names:
        await stop(cluster, name)
    return [await start(cluster, name) for name in names]


def held_reads(may_read):
    read_together = JournalReader.read_together

    async def held(self, streams):
        await every(may_read.is_set)
        return await read_together(self, streams)

    return patch.object(JournalReader, "read_together", held)


@pytest.mark.verifies("P6")
async def test_new_values_flow_while_the_views_are_filled_and_no_node_passes_as_ready(simulated_cluster):
    cluster, may_read = await stocked(simulated_cluster, 2), asyncio.Event()
    with held_reads(may_read):
        nodes = await restart_all(cluster)
        await asyncio.sleep(1)
        await cluster.surely(partial(cluster.get(Item, "i0").stock, 1))
        await asyncio.sleep(0.05)
        for node in nodes:
            assert shown(node) == {"i0": 2}
            assert "incomplete for 4 of 4 shards" in node.system.ready
            assert "incomplete" in node.system.view(Item.units).incomplete
        may_read.set()
        await settled(cluster)
    for node in nodes:
        assert shown(node) == {**dict.fromkeys(IDS, 1), "i0": 2}
        assert node.system.view(Item.units).incomplete is None


async def test_readiness_shows_how_many_entities_have_been_read(simulated_cluster):
    cluster = await stocked(simulated_cluster, 1)
    await cluster.get(Item, "i0").stock_singly(200)
    with (
        patch.object(JournalReader, "_read_tails", AsyncMock(side_effect=list)),
        patch.object(JournalReader, "read_alone", lambda *_, **__: asyncio.Event().wait()),
    ):
        (node,) = await restart_all(cluster)
        await every(lambda: "has read 29 entities" in node.system.ready)
        assert "for 1 of 4 shards" in node.system.ready


@pytest.mark.verifies("P6")
async def test_a_node_with_a_new_view_is_ready_with_all_entries_and_follows_the_old_nodes(simulated_cluster):
    cluster = await stocked(simulated_cluster, 3)
    expected, new = dict.fromkeys(IDS, 2), []
    for name in ("node-1", "node-2", "node-3"):
        await stop(cluster, name)
        new.append(await start(cluster, name, ItemWithDouble))
        await every(lambda: new[-1].system.ready is None, 0.005)
        assert shown(new[-1], ItemWithDouble.double) == expected
        await cluster.surely(cluster.get(Item, expected.popitem()[0]).discard)
        await stock_all(cluster, expected)
        expected = {id: double + 2 for id, double in expected.items()}
        await asyncio.sleep(1)
        for node in new:
            assert shown(node, ItemWithDouble.double) == expected
            assert node.system.read_model_age_s < 1
    with shop.metered() as counts:
        await stock_all(cluster, expected)
        await asyncio.sleep(1)
    assert counts["replayed"] == 0


@pytest.mark.verifies("P6")
async def test_each_node_shows_its_own_version_of_a_view_through_a_deploy_and_its_rollback(simulated_cluster):
    cluster, units = await stocked(simulated_cluster, 2), 1
    programs = {"node-1": Item, "node-2": Item}
    steps = [("node-1", ItemInWords), ("node-2", ItemInWords), ("node-1", Item), ("node-2", Item), ("node-1", Item)]
    for number, (name, program) in enumerate(steps):
        await stop(cluster, name)
        await start(cluster, name, program)
        programs[name] = program
        await settled(cluster)
        if number == 0:
            await stock_all(cluster, IDS)
            units += 1
            await asyncio.sleep(1)
        for node in running(cluster):
            value = units if programs[node.name] is Item else f"{units} units"
            assert shown(node, programs[node.name].units) == dict.fromkeys(IDS, value), (number, node.name)


async def test_a_deploy_of_an_unrelated_edit_replays_nothing(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    with shop.metered() as counts:
        for name in ("node-1", "node-2"):
            await stop(cluster, name)
            node = await start(cluster, name, ItemWithRestock)
            await settled(cluster)
            assert shown(node, ItemWithRestock.units) == dict.fromkeys(IDS, 1)
    assert counts["replayed"] == 0


@pytest.mark.parametrize("history", [200, 2_000])
async def test_following_a_long_entity_of_another_release_costs_only_its_new_events(simulated_cluster, history):
    cluster = await stocked(simulated_cluster, 2)
    await stop(cluster, "node-2")
    new = await start(cluster, "node-2", ItemInTenths)
    await settled(cluster)
    for _ in range(history // 200):
        await cluster.get(Item, "i0").stock_singly(200)
    await asyncio.sleep(1)
    with shop.metered() as counts:
        for units in range(history + 2, history + 12):
            await cluster.get(Item, "i0").stock(1)
            await asyncio.sleep(1)
            assert shown(cluster.node("node-1"))["i0"] == units
            assert shown(new, ItemInTenths.units)["i0"] == 10 * units
    assert counts["log_records"] == 10
    assert counts["records"] == 10


async def test_a_node_that_cannot_follow_keeps_its_last_value_and_reports_its_age(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    may_read = asyncio.Event()
    await stop(cluster, "node-2")
    await start(cluster, "node-2", ItemInTenths)
    await settled(cluster)
    old = cluster.node("node-1")
    with held_reads(may_read):
        await stock_all(cluster, IDS)
        await asyncio.sleep(FORGOTTEN_S)
        assert shown(old).keys() == set(IDS)
        assert set(shown(old).values()) == {1, 2}
        assert old.system.read_model_age_s >= FORGOTTEN_S
        with pytest.raises(TimeoutError):
            await on(old, old.system.view(Item.units).caught_up(deadline_s=1))
        may_read.set()
        await settled(cluster)
    assert shown(old) == dict.fromkeys(IDS, 2)


@pytest.mark.parametrize("names", [("node-1", "node-2"), ("node-2", "node-1")])
async def test_a_value_that_a_new_release_cannot_compute_is_reported_on_its_later_nodes(simulated_cluster, names):
    cluster = await stocked(simulated_cluster, 2)
    cluster.allow_errors("readmodel.stream_skipped")
    for name in names:
        await stop(cluster, name)
        node = await start(cluster, name, ItemWithoutSeven)
        await settled(cluster)
        assert "i7" not in shown(node, ItemWithoutSeven.units)
        assert "item/i7" in node.system.view(ItemWithoutSeven.units).incomplete


@pytest.mark.verifies("P6")
async def test_every_node_says_that_a_value_is_missing(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    cluster.allow_errors("readmodel.stream_skipped")
    with patch.object(shop, "UNLUCKY", {"i7"}):
        nodes = await restart_all(cluster)
        await settled(cluster)
    for node in nodes:
        assert "item/i7" in node.system.view(Item.units).incomplete
        with pytest.raises(RecoveryFailed, match="'i7'"):
            node.system.view(Item.units).get("i7")
    await cluster.surely(cluster.get(Item, "i7").discard)
    await asyncio.sleep(FORGOTTEN_S)
    for node in nodes:
        assert node.system.view(Item.units).incomplete is None
        assert len(node.system.view(Item.units)) == len(IDS) - 1


async def test_a_reader_can_wait_for_a_deletion_that_the_views_have_forgotten(simulated_cluster):
    cluster = await stocked(simulated_cluster, 2)
    version = await cluster.get(Item, "i0").discard()
    await asyncio.sleep(FORGOTTEN_S)
    for node in running(cluster):
        view = node.system.view(Item.units)
        await on(node, view.wait_for("i0", version=version, deadline_s=1))
        with pytest.raises(TimeoutError):
            await on(node, view.wait_for("i0", version=version + 1, deadline_s=1))
    await asyncio.sleep(FORGOTTEN_S)
    assert [node.system.read_model.replicator.catalog.keys for node in running(cluster)] == [len(IDS) - 1] * 2
    await cluster.get(Item, "i0").stock(5)
    await every(lambda: all(shown(node).get("i0") == 5 for node in running(cluster)))


async def test_a_slow_reader_learns_of_a_forgotten_deletion_and_a_late_one_cannot_resume(simulated_cluster):
    cluster = await stocked(simulated_cluster, 1)
    view = cluster.node("node-1").system.view(Item.units)
    slow = view.changes()
    position = slow.position
    await cluster.get(Item, "i0").discard()
    await asyncio.sleep(FORGOTTEN_S)
    assert view.changes(after=position).resumed
    assert slow.ready(9) == [("i0", None)]
    await asyncio.sleep(1)
    with pytest.raises(InvalidCursor):
        view.changes(after=position)
    assert view.changes(after=slow.position).resumed


@pytest.mark.verifies("P6")
@pytest.mark.heavy_cases("1")
@pytest.mark.parametrize("seed", slow_after(1, range(2)))
async def test_no_deleted_entity_comes_back_whatever_a_node_has_missed(simulated_cluster, seed):
    cluster, random = await stocked(simulated_cluster, 3), Random(seed)
    deleted = set()

    async def watch():
        gone = {}
        while True:
            for node in running(cluster):
                visible, known = shown(node).keys(), gone.setdefault((node.name, node.lives), set())
                assert not visible & known
                if node.system.ready is None:
                    known |= deleted - visible
            await asyncio.sleep(0.02)

    watching = asyncio.ensure_future(watch())
    for _ in range(2):
        cluster.begin(random.choice(["partition", "pause"]), random.choice(running(cluster)).name)
        await asyncio.sleep(5)
        for id in random.sample(sorted(set(IDS) - deleted), 8):
            await cluster.surely(cluster.get(Item, id).discard)
            deleted.add(id)
        await asyncio.sleep(FORGOTTEN_S)
        await cluster.heal()
        await asyncio.sleep(random.random())
        cluster.crash(random.choice(running(cluster)).name)
        await cluster.heal()
        await settled(cluster)
        for node in running(cluster):
            assert shown(node).keys() == set(IDS) - deleted
    assert not watching.done(), watching.exception()
    watching.cancel()


async def test_a_joining_node_gets_no_shard_before_it_has_copied_the_views(simulated_cluster):
    slow_copies = SystemSettings(readmodel=tuned(ReadModelSettings, batch_bytes=8))
    cluster = await simulated_cluster(Item, nodes=2, shards=4, settings=slow_copies)
    await stop(cluster, "node-2")
    await stock_all(cluster, IDS)
    node = await start(cluster, "node-2")
    with shop.metered() as counts:
        await every(lambda: node.system.region.served_shards, 0.002)
        assert shown(node) == dict.fromkeys(IDS, 1)
        await settled(cluster)
    assert counts["replayed"] == 0


async def test_readers_with_write_tokens_do_not_delay_the_shards_of_a_joining_node(simulated_cluster):
    slow_copies = SystemSettings(readmodel=tuned(ReadModelSettings, batch_bytes=8))
    cluster = await simulated_cluster(Item, nodes=2, shards=32, settings=slow_copies)
    await stop(cluster, "node-2")
    await stock_all(cluster, IDS)  # Some shards stay empty. They move first, and the reader then asks their owner.
    first = cluster.node("node-1")
    joining = await start(cluster, "node-2")

    async def read_until_ready():
        until_s = shop.now() + 10
        while joining.system.ready is not None and shop.now() < until_s:
            await first.system.view(Item.units).caught_up(deadline_s=10)
            await asyncio.sleep(0.01)

    await on(first, read_until_ready())
    assert joining.system.ready is None
    assert shown(joining) == dict.fromkeys(IDS, 1)


@pytest.mark.verifies("P8")
async def test_a_node_that_computes_a_view_for_long_gets_shards_and_is_ready_only_when_it_has_caught_up(
    simulated_cluster, monkeypatch
):
    cluster = await stocked(simulated_cluster, 2)
    await stop(cluster, "node-2")
    read_together = JournalReader.read_together

    async def slow(self, streams):
        await asyncio.sleep(0.4 * len(streams))
        return await read_together(self, streams)

    monkeypatch.setattr(JournalReader, "read_together", slow)
    monkeypatch.setattr(journal_reader, "_STREAMS_AT_ONCE", 2)
    monkeypatch.setattr(replicator, "_HAND_OFF_DELAY_MAX_S", 5)
    node = await start(cluster, "node-2", ItemInWords)
    await every(lambda: node.system.read_model.not_ready is None, 0.01)
    assert not node.system.region.served_shards
    assert node.system.read_model_age_s < 1
    await settled(cluster)
    assert shown(node, ItemInWords.units) == dict.fromkeys(IDS, "1 units")


@pytest.mark.verifies("P8")
async def test_a_joining_node_gets_no_shards_during_a_long_second_pass(simulated_cluster, monkeypatch):
    cluster = await stocked(simulated_cluster, 2)
    await stop(cluster, "node-2")
    read_together = JournalReader.read_together
    read = []

    async def slow(self, streams):
        left = await read_together(self, streams)
        await asyncio.sleep(0.4 * len(streams))
        read.extend(streams)
        return left

    monkeypatch.setattr(JournalReader, "read_together", slow)
    monkeypatch.setattr(journal_reader, "_STREAMS_AT_ONCE", 2)
    monkeypatch.setattr(catching_up, "_GROUPED_AT_ONCE", 2)
    monkeypatch.setattr(replicator, "_HAND_OFF_DELAY_MAX_S", 4)
    node = await start(cluster, "node-2", ItemInWords)
    await every(lambda: len(read) >= 18)
    await stock_all(cluster, [stream.removeprefix("item/") for stream in read[:18]])
    await every(lambda: node.system.read_model.not_ready is None, 0.01)
    assert not node.system.region.served_shards
    await settled(cluster)


async def test_a_copy_of_the_views_in_many_batches_has_no_pauses(simulated_cluster):
    settings = SystemSettings(readmodel=tuned(ReadModelSettings, batch_bytes=1024))
    cluster = await simulated_cluster(Item, nodes=2, shards=16, settings=settings)
    await settled(cluster)
    await stop(cluster, "node-2")
    await stock_all(cluster, [f"{number:0>100}" for number in range(200)])
    await asyncio.sleep(5)
    began_s = shop.now()
    node = await start(cluster, "node-2")
    await every(lambda: node.system.read_model.not_ready is None)
    assert shop.now() - began_s < 1
