"""Helpers for tests on simulated nodes."""

import asyncio
import itertools
from collections import defaultdict

from tests.persistence.kit import outcome
from tests.sharded.actors import Probe, seen

NODES = ("node-1", "node-2", "node-3")


def call(cluster, node, id, work):
    """Begin `work(reference)` on a node. The task's result is the reply or the error."""
    return asyncio.ensure_future(outcome(cluster.on(node, lambda system: work(system.get(Probe, id)))))


async def ids_on(cluster, node):
    """Return ids of actors in different shards of this node."""

    def find(system):
        ids = (f"p{number}" for number in range(200))
        owned = (id for id in ids if system.owner_of(Probe, id) == system.node)
        return list({system.region.shard_of(f"Probe/{id}"): id for id in owned}.values())

    return await cluster.on(node, find)


async def neighbour_of(cluster, id):
    def find(system):
        shard_of = system.region.shard_of
        return next(f"n{n}" for n in itertools.count() if shard_of(f"Probe/n{n}") is shard_of(f"Probe/{id}"))

    return await cluster.on("node-1", find)


def leave(cluster, node):
    return asyncio.ensure_future(cluster.on(node, lambda system: system.leave()))


def check_instances(*, may_overlap):
    """Each id's instances have rising tokens, and follow each other unless a node has lost its lease."""
    by_id = defaultdict(list)
    for each in seen:
        by_id[each.id].append(each)
    for records in by_id.values():
        fences = [each.fence for each in records if each.what == "started"]
        assert fences == sorted(set(fences))
        if not may_overlap:
            for _, its_records in itertools.groupby(records, key=lambda each: each.fence):
                whats = [each.what for each in its_records]
                assert whats[0] == "started"
                assert "stopped" not in whats[:-1]
