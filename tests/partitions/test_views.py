"""Views follow each partition's fail-overs separately, in a simulated cluster."""

import asyncio
from functools import partial

import pytest

from tests.partitions.lost_writes import lose_writes
from tests.partitions.outages import Tally, begun, ids_in
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def all_show(cluster, expected):
    def shown(node):
        return {id: entry.value for id, entry in node.system.view(Tally.total).items().items()}

    nodes = cluster.world.nodes
    await until(lambda: asyncio.sleep(0.2, all(node.up and shown(node) == expected for node in nodes)), within_s=30)


async def started(simulated_cluster):
    cluster = await simulated_cluster(Tally, nodes=3, partitions=2)
    cluster.allow_errors("partition.unavailable")
    expected = dict.fromkeys(ids_in(0, 8) + ids_in(1, 8), 1)
    await begun(cluster.get(Tally, id).add(1) for id in expected)
    await all_show(cluster, expected)
    await asyncio.sleep(2)
    return cluster, expected


@pytest.mark.parametrize("restarts", [False, True], ids=["", "a node restarts"])
async def test_lost_values_leave_all_views_and_no_other_entry_changes(simulated_cluster, restarts):
    cluster, expected = await started(simulated_cluster)
    server, (one, other, _) = cluster.world.stores[1], cluster.world.nodes
    length, lost = server.disk.length, ids_in(1, 12)[4:]
    await begun(cluster.get(Tally, id).add(10) for id in lost)
    await all_show(cluster, expected | {id: expected.get(id, 0) + 10 for id in lost})
    revision = one.system.view(Tally.total).revision
    lose_writes(server, length)
    if restarts:
        cluster.crash(other.name)
        cluster.start(other.name)
    await all_show(cluster, expected)
    assert one.system.view(Tally.total).revision == revision + len(lost)
    for id in lost + ids_in(0, 8):
        expected[id] = await cluster.surely(partial(cluster.get(Tally, id).add, 2))
    await all_show(cluster, expected)
    await until(lambda: all(node.system.read_model_age_s < 3 for node in cluster.world.nodes))


async def test_nodes_share_views_although_one_has_never_reached_a_partition(simulated_cluster):
    cluster, expected = await started(simulated_cluster)
    server, (one, other, _) = cluster.world.stores[1], cluster.world.nodes
    lose_writes(server, server.disk.length)
    await asyncio.sleep(5)
    server.crash()
    cluster.crash(other.name)
    cluster.start(other.name)
    await all_show(cluster, expected)
    assert one.system.store.generation != other.system.store.generation
    for partition in (0, 1):
        for id in ids_in(partition, 8):
            expected[id] = await cluster.surely(partial(cluster.get(Tally, id).add, 1))
        await all_show(cluster, expected)
        server.start()
