"""An ordered projection never sees an effect before its cause."""

import asyncio
import random

import pytest

from actorkit import ActorSystem, workflow
from actorkit.persistence.records import stamp_of
from actorkit.projection import Projections, ProjectionSettings, ProjectionStopped
from actorkit.projection.logs import causal
from actorkit.projection.logs.cursors import Cursor
from actorkit.sharding import incoming, leases, router
from tests.projection.boxes import ask
from tests.projection.trail import Hopped, Stone, Trail, call_in_turn


@workflow
async def hops(run, chain: int) -> None:
    for step in range(4):
        await run.get(Stone, f"{chain}-{step}").hop(chain, step)


class SlowHeads:
    """A store whose heads are not read atomically."""

    def __init__(self, store):
        self.store, self.capabilities, self.read_logs = store, store.capabilities, store.read_logs

    async def status(self, shards=None):
        found = []
        for shard in range(8):
            found += await self.store.status([shard])
            await asyncio.sleep(0.01)
        return found


async def count_early_effects(simulated_cluster):
    """Runs chains of calls, messages and workflow steps on skewed nodes, and reads them live and afterwards."""
    cluster = await simulated_cluster(Stone, nodes=3)
    await asyncio.sleep(5)
    nodes, chance = cluster.world.nodes, random.Random(1)
    for node, skew_s in zip(nodes, (0, 600, 1200), strict=True):
        node.clock.jump(skew_s)
    store, spawn = nodes[0].system.store, cluster.world.spawn

    async def read(store, records_max):
        reader, seen = causal.CausalReader(store, dict.fromkeys(range(8), Cursor(0)), records_max), []
        while len(seen) < 4 * 31:
            ids = [each.stream.partition("/")[2] for each in await reader.next() if each.type == Hopped.event_name]
            seen += [tuple(map(int, id.split("-"))) for id in ids]
            await asyncio.sleep(0.01)
        assert len(set(seen)) == len(seen)
        return sum((chain, step - 1) in seen[index:] for index, (chain, step) in enumerate(seen))

    async def start(system, chain):
        await asyncio.sleep(chance.random())
        if chain % 3 == 0:
            await call_in_turn(system, chain)
        elif chain % 3 == 1:
            await system.get(Stone, f"{chain}-0").hop(chain, 0, 3)
        else:
            await system.get(hops, str(chain)).start(chain)

    async def work():
        await asyncio.gather(*(start(nodes[0].system, chain) for chain in range(31)))

    live = asyncio.ensure_future(spawn(nodes[0].process, read(SlowHeads(store), 1000), name="live"))
    await spawn(nodes[0].process, work(), name="work")
    return await live + await spawn(nodes[0].process, read(store, 4), name="rebuild")


async def test_no_effect_comes_before_its_cause(simulated_cluster):
    assert await count_early_effects(simulated_cluster) == 0


async def first_heads(self, first):
    return first


def without_stamp(message):
    return lambda *fields: message(*fields[:-1])


MERGE = causal.CausalReader._merge
REMOVED = {
    "stamps": [(causal, "stamp_of", lambda metadata: 0)],
    "stamps on messages": [
        (router, "RemoteCall", without_stamp(router.RemoteCall)),
        (incoming, "RemoteReply", without_stamp(incoming.RemoteReply)),
    ],
    "second reading": [(causal.CausalReader, "_second_heads", first_heads)],
    "waiting for a page": [(causal.CausalReader, "_merge", lambda self, out, first, _: MERGE(self, out, first, set()))],
}


@pytest.mark.thorough
@pytest.mark.parametrize("step", REMOVED)
async def test_each_step_is_needed(simulated_cluster, monkeypatch, step):
    for patch in REMOVED[step]:
        monkeypatch.setattr(*patch)
    if step == "waiting for a page":
        monkeypatch.setattr(causal.CausalReader, "_refill", refill_one)
    assert await count_early_effects(simulated_cluster) > 0


async def refill_one(self, heads, refill=causal.CausalReader._refill):
    await refill(self, {shard: min(head, self._read_until[shard].position + 1) for shard, head in heads.items()})


@pytest.mark.parametrize("reads_stamp", [True, False])
async def test_a_new_owner_continues_above_the_last_stamp(actor_system, monkeypatch, reads_stamp):
    if not reads_stamp:
        monkeypatch.setattr(leases, "stamp_of", lambda metadata: 1)
    system = await actor_system(Stone)
    await call_in_turn(system, 0, range(8))
    await system.stop()
    actor_system.clock.jump(-600)
    await asyncio.sleep(1)
    system = await actor_system(Stone, journal=system.store)
    await system.region.leases.served()
    await call_in_turn(system, 0, range(8, 16))
    records = await causal.CausalReader(system.store, dict.fromkeys(range(8), Cursor(0)), 100).next()
    assert ([each.stream for each in records] == [f"ordered.stone/0-{n}" for n in range(16)]) == reads_stamp


async def test_stamps_grow_across_a_reminder_for_another_entity_after_the_clock_was_set_back(actor_system):
    system = await actor_system(Stone, shards=1)
    await system.get(Stone, "0-0").plan_hop(0, 9, 10)
    actor_system.clock.jump(600)
    await system.get(Stone, "0-0").hop(0, 0)
    actor_system.clock.jump(-600)
    await asyncio.sleep(60)  # Virtual time, in which the reminder becomes due.
    records = await causal.CausalReader(system.store, {0: Cursor(0)}, 100).next()
    assert [each.sequence for each in records] == [1, 2, 0, 1]
    stamps = [stamp_of(each.metadata) for each in records]
    assert stamps == sorted(set(stamps))


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite")
async def test_a_failing_event_stops_the_whole_projection_until_it_is_fixed(url):
    trail, settings = Trail(), ProjectionSettings(events_max=5)
    trail.fails_at = 7
    async with ActorSystem("memory://", shards=8) as system:
        await call_in_turn(system, 0, range(20))
        async with Projections(system, url, [trail], settings=settings) as tables:
            with pytest.raises(ProjectionStopped, match="a dead letter"):
                await tables.caught_up(trail)
            assert await ask(tables, "SELECT * FROM trail_1 ORDER BY n") == [(n, n) for n in range(7)]
        trail.fails_at = None
        async with Projections(system, url, [trail], settings=settings) as tables:
            await tables.caught_up(trail)
            assert await ask(tables, "SELECT * FROM trail ORDER BY n") == [(n, n) for n in range(20)]
            assert await tables.problem(trail) == ""
