"""Followers on simulated nodes: moves, kills, freezes, partitions, crowds and slow readers."""

import asyncio
import itertools
from random import Random

import pytest

from actorkit import SystemSettings
from actorkit.remoting.settings import RemotingSettings
from actorkit.sharded import feeds
from actorkit.sharded.settings import ShardedSettings
from tests.sharded.clusters import NODES, leave
from tests.sharded.followed import Follower, Stage, departures, follow, id_on, published
from tests.support.tiers import slow_after
from tests.support.waiting import until


@pytest.fixture
def start(simulated_cluster):
    async def start(**options):
        cluster = await simulated_cluster(Stage, nodes=3, **options)
        await asyncio.sleep(3)
        return cluster

    return start


def latest_fence(id):
    return max(fence for each, fence in published if each == id)


@pytest.mark.verifies("P30")
@pytest.mark.parametrize("fault", ["leave", "crash", "pause"])
async def test_followers_start_the_successor_without_any_call(start, fault):
    cluster = await start()
    id = await id_on(cluster, "node-3", "ticking")
    ann = await follow(cluster, "node-1", id)
    await until(lambda: ann.texts)
    before = latest_fence(id)
    if fault == "leave":
        await leave(cluster, "node-3")
    else:
        cluster.begin(fault, "node-3")
    await until(lambda: len(ann.firsts) > 1 or ann.error)
    await until(lambda: not ann.updates[-1].is_first)
    assert ann.updates[-1].value.fence > before
    assert ann.error is None
    ann.check_rule()


async def test_left_runs_when_a_followers_node_dies(start):
    cluster = await start()
    ann = await follow(cluster, "node-1", await id_on(cluster, "node-3"))
    await until(lambda: ann.updates)
    cluster.crash("node-1")
    await until(lambda: departures == ["ann"])


async def test_a_crowd_with_large_first_values_gets_in_and_pushes_nobody_out(start):
    cluster = await start(settings=SystemSettings(remoting=RemotingSettings(outbox_max_bytes=1 << 20)))
    id = await id_on(cluster, "node-3", "ticking")
    early = await follow(cluster, "node-1", id)
    await until(lambda: early.updates)
    crowd = await cluster.on("node-1", lambda system: [Follower(system, id, padding=50_000) for _ in range(100)])
    await until(lambda: all(each.texts or each.error for each in crowd))
    assert [each.error for each in crowd] == [None] * 100
    assert {len(each.firsts) for each in [early, *crowd]} == {1}


async def test_a_burst_that_fills_the_send_buffer_gives_a_new_first_value(start):
    cluster = await start(settings=SystemSettings(remoting=RemotingSettings(outbox_max_messages=100)))
    id = await id_on(cluster, "node-3")
    ann = await follow(cluster, "node-1", id)
    await until(lambda: ann.updates)
    await cluster.get(Stage, id).flood(500, 1)
    await until(lambda: len(ann.firsts) == 2)
    assert ann.updates[-1].value.number == 500
    await cluster.get(Stage, id).say("after the burst")
    await until(lambda: ann.texts[-1] == "after the burst")
    ann.check_rule()
    assert len(ann.firsts) == 2
    assert departures == []

    await cluster.get(Stage, id).flood(500, 1)
    await cluster.on("node-1", lambda _: ann.task.cancel())
    await until(lambda: departures == ["ann"])


async def test_a_message_that_vanishes_on_an_open_connection_gives_a_new_first_value(start, monkeypatch):
    def post(remoting, address, message, *fill):
        return getattr(message, "number", 0) == 3 or real(remoting, address, message, *fill)

    real = feeds.post
    monkeypatch.setattr(feeds, "post", post)
    cluster = await start()
    ann = await follow(cluster, "node-1", await id_on(cluster, "node-3", "ticking"))
    await until(lambda: len(ann.texts) > 10)
    assert len(ann.firsts) == 2
    ann.check_rule()


async def test_a_reference_of_the_simulated_client_names_the_alternative(start):
    cluster = await start()
    with pytest.raises(TypeError, match=r"cluster\.on"):
        cluster.get(Stage, "s").watch.follow("ann")


FAULTS = ("crash", "pause", "partition", "one_way_partition", "flapping_links", "leave", "store_unreachable")


async def follow_through_faults(start, random, faults):
    cluster = await start(settings=SystemSettings(sharded=ShardedSettings(unread_max_bytes=1000)))
    ids = [await id_on(cluster, node, "ticking") for node in NODES]
    everybody = []
    present = {}

    async def fill_up():
        """Follow again from the nodes that have restarted."""
        for node in NODES:
            key = node, cluster.node(node).lives
            if key not in present:
                readers = [(id, f"user-{random.randrange(3)}", pause_s) for id in ids for pause_s in (0, 0.5)]
                present[key] = [await follow(cluster, node, id, name, pause_s=pause_s) for id, name, pause_s in readers]
                everybody.extend(present[key])
        await asyncio.sleep(3)

    for fault in faults:
        await fill_up()
        cluster.begin(fault, random.choice(NODES), intensity=random.random())
        await asyncio.sleep(random.choice([0.5, 5, 15]))
        await cluster.heal()
        await asyncio.sleep(5)
        await cluster.heal()
    await fill_up()
    for follower in everybody:
        follower.check_rule()
    alive = [each for node in NODES for each in present[node, cluster.node(node).lives]]
    assert [each.error for each in alive] == [None] * len(alive)
    seen = {each: len(each.updates) for each in alive}
    await until(lambda: all(len(each.updates) > seen[each] + 2 for each in alive), "every follower goes on")
    assert any(len(each.firsts) > 1 for each in alive)


@pytest.mark.verifies("P30")
@pytest.mark.heavy_except("0", "1")
@pytest.mark.parametrize("seed", slow_after(1, range(6)))
async def test_the_rule_holds_through_faults(start, sim_seed, seed):
    random = Random(f"{sim_seed}/{seed}")
    await follow_through_faults(start, random, [FAULTS[(3 * seed + each) % len(FAULTS)] for each in range(3)])


@pytest.mark.thorough
async def test_the_check_notices_one_dropped_value(start, monkeypatch):
    def publish(feed, value, only):
        if only or next(values) != 20:
            real(feed, value, only)

    values = itertools.count()
    real = feeds.Feed.publish
    monkeypatch.setattr(feeds.Feed, "publish", publish)
    with pytest.raises(AssertionError, match="has missed a value"):
        await follow_through_faults(start, Random(1), [])
