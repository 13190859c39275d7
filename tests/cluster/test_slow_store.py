"""A slow store makes a slow service. The manual's rule: a lease tolerates a latency of a third of its length."""

import asyncio

import pytest

from actorkit import PersistentActor, Run, ShardedActor, SystemSettings, command, published, query, workflow
from actorkit.cluster import ClusterSettings
from actorkit.cluster.cluster import Cluster
from actorkit.cluster.member import MemberChange
from actorkit.errors import CallError
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.simulation import Fault, FaultPlan, NodeSettings, World
from actorkit.testing.simulation.store import StoreSettings
from tests.cluster.worlds import SHARDS, Added, Sum, cut, formed, run_until
from tests.simulation.pool_world import ClientMachine

SLOW_FROM_S = 3
IDS = [f"t{number}" for number in range(8)]


class Till(PersistentActor[Sum, Added]):
    @command
    def add(self) -> int:
        self.emit(Added())
        return self.state.count

    @command
    def forward(self, to: str) -> None:
        self.send(self.get(Till, to).add())

    @query
    def count(self) -> int:
        return self.state.count

    @published
    def total(self) -> int:
        return self.state.count


class Greeter(ShardedActor):
    @command
    async def greet(self) -> str:
        return self.entity_id


@workflow
async def add_once(run: Run, id: str) -> int:
    return await run.get(Till, id).add()


def world_of(seed, kind, *, lease_s=3, share=1 / 3, partitions=1):
    """Three nodes whose store stays slow."""
    persistence = PersistenceSettings(deadline_default_s=20 * lease_s)
    system = SystemSettings(cluster=ClusterSettings(lease_s=lease_s), persistence=persistence)
    settings = NodeSettings(entities=[Till, Greeter, add_once.runs], shards=SHARDS, system=system)
    faults = tuple(Fault(kind, SLOW_FROM_S, 9_000, intensity=share, partition=each) for each in range(partitions))
    return World(seed, settings, nodes=3, plan=FaultPlan(faults, 9_000), store=StoreSettings(partitions=partitions))


def is_ready(node):
    return node.up and node.system.ready is None


def exclusions(world):
    return sum(node.system.clustering.cluster.changes[MemberChange.EXCLUDED] for node in world.nodes if node.up)


async def sell(world, *, seconds, deadline_s, check):
    """Send a command and a query each second, and ``check`` each node all the time."""
    tills = [world.client(id).get(Till, id) for id in IDS]
    await asyncio.gather(*(till.add() for till in tills))
    calls = []
    for second in range(seconds):
        till = tills[second % len(tills)]
        calls.append(asyncio.ensure_future(till.add.options(deadline_s=deadline_s)()))
        calls.append(asyncio.ensure_future(till.count.options(deadline_s=deadline_s)()))
        for _ in range(10):
            await asyncio.sleep(0.1)
            for node in world.nodes:
                check(node.system)
    await asyncio.gather(*calls)
    assert sum([await till.count() for till in tills]) == len(tills) + seconds
    assert exclusions(world) == 0


@pytest.mark.heavy_cases("15-*")
@pytest.mark.parametrize("kind", ["slow_store", "erratic_store"])
@pytest.mark.parametrize("lease_s", [3, pytest.param(15, marks=pytest.mark.thorough)])
def test_within_the_rule_no_lease_lapses_and_no_call_fails(kind, lease_s, sim_seed):
    def check(system):
        assert system.ready is None
        assert system.clustering.cluster.valid()

    async def story(world):
        await formed(world)
        await sell(world, seconds=max(40, 8 * lease_s), deadline_s=5 * lease_s / 3, check=check)

    world = world_of(sim_seed, kind, lease_s=lease_s)
    world.run(story)
    assert world.did[kind] > 100
    assert world.findings() == []


def test_a_node_stays_ready_while_its_lease_lapses_between_answers(sim_seed):
    leases = set()

    def check(system):
        assert system.ready is None
        leases.add(system.clustering.cluster.valid())

    async def story(world):
        await formed(world)
        await sell(world, seconds=40, deadline_s=10, check=check)

    world_of(sim_seed, "slow_store", share=0.55).run(story)
    assert leases == {True, False}


async def use_each_feature(system, name, deadline_s):
    tills = [system.get(Till, f"{name}-{id}") for id in IDS[:4]]
    async with asyncio.timeout(4 * deadline_s):
        assert await system.get(Greeter, name).greet() == name
        assert await system.atomically(*(till.add() for till in tills)) == (1, 1, 1, 1)
        await system.get(add_once, name).start(f"{name}-t0")
        for till in tills:
            await till.forward(f"{name}-t0")
        await system.view(Till.total).wait_for(f"{name}-t0", version=6, deadline_s=deadline_s)
        assert await tills[0].count() == 6


@pytest.mark.thorough
@pytest.mark.heavy_cases("*-3-2")
@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize("lease_s", [3, pytest.param(12, marks=pytest.mark.heavy)])
@pytest.mark.parametrize("kind", ["slow_store", "erratic_store"])
def test_nodes_leave_crash_and_join_and_each_feature_works(kind, lease_s, partitions, sim_seed):
    patience_s = 20 * lease_s

    async def story(world):
        caller, leaving, crashing = world.nodes
        await asyncio.sleep(SLOW_FROM_S + 3 * lease_s)
        for name, disturb in [("a", lambda: None), ("b", leaving.leave), ("c", lambda: crashing.crash("killed"))]:
            disturb()
            await world.spawn(caller.process, use_each_feature(caller.system, name, patience_s), name=name)
            crashing.start()
            await run_until(world, lambda: all(map(is_ready, world.nodes)), "ready", within_s=patience_s)
        assert exclusions(world) == 0

    world = world_of(sim_seed, kind, lease_s=lease_s, partitions=partitions)
    world.run(story)
    assert world.findings() == []


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["slow_store", "erratic_store"])
def test_a_network_partition_is_resolved_on_a_slow_store(kind, sim_seed):
    async def story(world):
        await asyncio.sleep(20)
        cut(world, ["node-3"], ["node-1", "node-2"])
        await run_until(world, lambda: exclusions(world), "an exclusion", within_s=60)

    world_of(sim_seed, kind, lease_s=9).run(story)


@pytest.mark.thorough
@pytest.mark.parametrize("starts_s", [0, 20])
def test_a_client_with_default_settings_bears_the_latency_that_the_nodes_do(starts_s, sim_seed):
    async def story(world):
        await asyncio.sleep(starts_s)
        settings = NodeSettings(entities=[Till], shards=SHARDS)
        client = ClientMachine("web", settings, sim_seed, world.store, world.network, world.trace, [])
        client.start()
        await run_until(world, lambda: is_ready(client), "ready", within_s=90)
        for _ in range(30):
            await asyncio.sleep(1)
            assert client.system.ready is None

        async def add():
            return await client.system.get(Till, "t").add.options(deadline_s=30)()

        assert await world.spawn(client.process, add(), name="add") == 1

    world_of(sim_seed, "slow_store", lease_s=12).run(story)


def stale_answers(seed):
    """An owner loses the store and its peers while the answer to its heartbeat is on its way."""

    async def story(world):
        await formed(world)
        await asyncio.sleep(2)
        owner, other, third = world.nodes
        id = next(id for id in map(str, range(100)) if owner.system.owner_of(Till, id).name == owner.name)
        reader = world.client("reader", nodes=[owner.name]).get(Till, id)
        assert await reader.add() == 1
        answer = world.store._answer

        def answer_late(request, result):
            is_last = request.method == "heartbeat" and request.connection.node == owner.name
            if is_last:
                request.answer_delay_s = 2.7
            answer(request, result)
            if is_last:
                world.store.faults.unreachable[owner.name] = False
                cut(world, [owner.name], [other.name, third.name])

        world.store._answer = answer_late
        await run_until(world, lambda: world.store.faults.unreachable, "a heartbeat", within_s=2)
        writer = world.client("writer", nodes=[other.name]).get(Till, id)
        assert await writer.add.options(deadline_s=20)() == 2
        try:
            return [await reader.count()]
        except CallError:
            return []

    return World(seed, NodeSettings(entities=[Till], shards=SHARDS), nodes=3).run(story)


@pytest.mark.verifies("P5")
def test_a_late_answer_does_not_let_a_former_owner_answer(sim_seed):
    assert stale_answers(sim_seed) == []


@pytest.mark.mutation
@pytest.mark.thorough
def test_a_lease_that_counts_from_the_answer_is_caught(sim_seed, monkeypatch):
    renew = Cluster._renew_lease
    monkeypatch.setattr(Cluster, "_renew_lease", lambda self, sent_s: renew(self, self._clock.lease_s()))
    assert stale_answers(sim_seed) == [1]
