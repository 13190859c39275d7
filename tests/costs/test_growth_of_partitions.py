"""Counts an idle node's calls to each partition, on virtual time."""

import asyncio
from collections import Counter

import pytest

from actorkit import SystemSettings
from actorkit.projection.logs.cursors import Cursor
from actorkit.projection.logs.event_sources import NodeShards
from actorkit.projection.logs.partition_reader import PartitionReader
from actorkit.testing.simulation.store import StoreConnection
from tests.partitions.operated import Database, journal_of
from tests.partitions.outages import Tally, begun, ids_in, outage

pytestmark = pytest.mark.thorough

IDLE_S = 60


def count_calls(monkeypatch, cls):
    """Count the calls of each store of this class from now on."""
    calls, forward = Counter(), cls._forward

    def counted(self, method, /, *args, **options):
        calls[self] += 1
        return forward(self, method, *args, **options)

    monkeypatch.setattr(cls, "_forward", counted)
    return calls


@pytest.mark.parametrize("partitions", [3, 30])
async def test_a_further_partition_costs_an_idle_owner_one_call_in_two_seconds(actor_system, monkeypatch, partitions):
    store, databases = journal_of(partitions)
    system = await actor_system(Tally, journal=store, shards=30, settings=SystemSettings())
    await begun(system.get(Tally, str(n)).tell(str(n + 1)) for n in range(100))
    await asyncio.sleep(10)
    calls = count_calls(monkeypatch, Database)
    await asyncio.sleep(IDLE_S)
    assert calls[databases[0]] <= 6 * IDLE_S
    assert 0 < max(calls[each] for each in databases[1:]) <= IDLE_S / 2


async def test_a_failed_lease_request_makes_a_node_poll_no_other_partition(actor_system, monkeypatch):
    store, databases = journal_of(4)
    system = await actor_system(Tally, journal=store, shards=4, settings=SystemSettings())
    await asyncio.sleep(10)
    calls, shard = count_calls(monkeypatch, Database), system.region.shards[1]
    with outage(databases[1], "down"):
        shard.raise_epoch(shard.epoch)
        await asyncio.sleep(IDLE_S)
    assert 0 < max(calls[each] for each in databases[2:]) <= IDLE_S / 2


async def test_a_node_hardly_calls_a_partition_in_which_it_has_no_shard(simulated_cluster, monkeypatch):
    cluster = await simulated_cluster(Tally, nodes=2, partitions=2, shards=2)
    await asyncio.sleep(3)
    (caller,) = [node.system for node in cluster.world.nodes if not node.system.region.shards[1].epoch]
    tally = caller.get(Tally, *ids_in(1, 1, shards=2))
    await tally.add(1)
    calls = count_calls(monkeypatch, StoreConnection)
    for _ in range(IDLE_S):
        await tally.add(1)
        await asyncio.sleep(1)
    assert 0 < calls[caller.region.services.store.partitions.all[1].store] <= IDLE_S / 20


async def test_a_projection_reads_only_the_partition_that_was_written(actor_system, monkeypatch):
    store, databases = journal_of(4)
    system = await actor_system(Tally, journal=store, shards=4, settings=SystemSettings())
    await system.served()
    source = NodeShards(system, "totals", 1, covers=True)
    reader, cursors = PartitionReader(store, 100, 4, source.mark_of), dict.fromkeys(range(4), Cursor(0))
    assert await reader.next(range(4), cursors) == []
    await system.get(Tally, *ids_in(2, 1, of=4)).add(1)
    calls = count_calls(monkeypatch, Database)
    for _ in range(2):  # The cursor has not moved, so the record is found again.
        (page,) = await reader.next(range(4), cursors)
        assert page.shard == 2
    assert calls.keys() == {databases[0], databases[2]}
