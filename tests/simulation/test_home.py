"""Without home, the other partitions are served and no read is stale, even if only one node has lost home."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

from actorkit import Rejected, Run, atomically, step, workflow
from actorkit.cluster.member import MemberChange
from actorkit.errors import CallError, OutcomeUnknown, Unavailable
from actorkit.journal.partitioned.groups import router_of
from actorkit.sharding.shard import Shard
from actorkit.sharding.without_home import WithoutHome
from actorkit.testing.clusters import SimulatedClient, SimulatedCluster, SimulatedClusters
from actorkit.testing.simulation import Fault
from actorkit.testing.simulation.injection import INJECTIONS
from actorkit.testing.simulation.randomness import stream
from actorkit.workflow.storage.pause_list import PAUSE_LIST
from tests.partitions.outages import ids_in
from tests.simulation.accounts import Account, AccountModel, Balance
from tests.simulation.pool_world import ClientMachine
from tests.support.waiting import until
from tests.workflow.model.switches import edited

pytestmark = pytest.mark.thorough

SHARDS = 12
IDS = ids_in(1, 4, "account", of=3, shards=SHARDS) + ids_in(2, 4, "account", of=3, shards=SHARDS)
SLOW_KINDS = ["store_freeze", "standby_outage"]
TAGS = (str(n) for n in count())


async def start(simulated_cluster: SimulatedClusters) -> SimulatedCluster:
    cluster = await simulated_cluster(Account, nodes=3, shards=SHARDS, partitions=3)
    await asyncio.sleep(3)
    await cluster.surely(lambda: atomically(*(cluster.get(Account, id).touch(next(TAGS)) for id in IDS)))
    return cluster


def client_of(cluster: SimulatedCluster, node) -> SimulatedClient:
    """Return a client that calls only this node."""
    client = cluster.world.client(f"client-{next(TAGS)}", nodes=[node.name])
    return SimulatedClient(client, cluster.recorder, cluster._now_us, cluster.world)


async def load(cluster: SimulatedCluster, seconds: float) -> list[CallError]:
    """Send queries, commands, snapshots and transactions through each node. Return the errors."""
    errors: list[CallError] = []
    until_s = cluster.world.loop.now_s + seconds

    async def keep_calling(node) -> None:
        client = client_of(cluster, node)
        random = stream(cluster.world.seed, f"{node.name} {until_s}")
        while cluster.world.loop.now_s < until_s:
            accounts = [client.get(Account, id) for id in random.sample(IDS, random.choice([1, 1, 2]))]
            if random.random() < 0.5:
                calls = [each.look(next(TAGS)) for each in accounts]
            else:
                calls = [each.move(next(TAGS), random.randint(-50, 50), "", "") for each in accounts]
            try:
                with suppress(Rejected):
                    await (calls[0] if len(calls) == 1 else atomically(*calls))
            except CallError as error:
                errors.append(error)
            await asyncio.sleep(random.uniform(0, 0.2))

    await asyncio.gather(*map(keep_calling, cluster.world.nodes))
    return errors


@pytest.mark.verifies("P24")
@pytest.mark.parametrize("kind", ["store_crash", *(pytest.param(each, marks=pytest.mark.slow) for each in SLOW_KINDS)])
async def test_no_call_outside_home_fails_without_home(simulated_cluster, kind: str) -> None:
    cluster = await start(simulated_cluster)
    cluster.begin(kind)
    assert await load(cluster, 7) == []
    systems = [node.system for node in cluster.world.nodes]
    assert not any(each.clustering.cluster.valid() for each in systems)
    assert [each.ready for each in systems] == [None] * 3
    await cluster.heal()
    assert await load(cluster, 2) == []
    assert not any(each.clustering.cluster.changes[MemberChange.EXCLUDED] for each in systems)
    cluster.check(AccountModel())


@pytest.mark.slow
@pytest.mark.heavy_except("store_failover*", "partition*")
@pytest.mark.parametrize(
    ("kind", "node", "partition"),
    [
        ("store_failover", "", 1),
        ("store_crash", "", 2),
        ("lost_store_answers", "", 1),
        ("write_errors", "", 1),
        ("partition", "node-2", 0),
        ("pause", "node-2", 0),
    ],
)
async def test_calls_go_on_after_a_second_fault(simulated_cluster, kind: str, node: str, partition: int) -> None:
    """A fail-over and a commit in doubt raise epochs, and a broken link is made again, all without home."""
    cluster = await start(simulated_cluster)
    cluster.begin("store_crash")
    await load(cluster, 4)
    end = INJECTIONS[kind](cluster.world, Fault(kind, cluster.world.loop.now_s, 4.0, node, 0.5, partition))
    loading = asyncio.ensure_future(load(cluster, 4))
    await asyncio.sleep(4)
    end()
    await loading
    # An append whose answer was lost times out after 30 s.
    await asyncio.sleep(45 if kind == "lost_store_answers" else 15)
    assert await load(cluster, 2) == []
    await cluster.heal()
    cluster.check(AccountModel())


@pytest.mark.slow
@pytest.mark.parametrize("intensity", [0.0, 1.0], ids=["frozen", "down"])
async def test_one_node_loses_home_under_load(simulated_cluster, intensity: float) -> None:
    cluster = await start(simulated_cluster)
    cluster.begin("store_unreachable", "node-2", intensity=intensity)
    await load(cluster, 8)
    assert "Partition 0" in cluster.node("node-2").system.ready
    assert await load(cluster, 2) == []
    await cluster.heal()
    await load(cluster, 3)
    cluster.check(AccountModel())


@pytest.mark.slow
async def test_a_client_goes_on_and_a_crashed_node_stops_only_its_shards(simulated_cluster) -> None:
    """The other nodes stay ready, unlike in https://github.com/bitnami/charts/issues/1286."""
    cluster = await start(simulated_cluster)
    world = cluster.world
    dead = next(each for each in world.nodes if each.system.region.shard_of(f"account/{IDS[0]}").epoch)
    client = ClientMachine(
        "operator", dead._settings, world.seed, dead._stores[0], world.network, dead._trace, dead._stores[1:]
    )
    client.start()
    await until(lambda: client.up and client.system.ready is None)
    await asyncio.sleep(2)
    lost = {id for id in IDS if dead.system.region.shard_of(f"account/{id}").epoch}

    async def look(id: str) -> Balance:
        return await client.system.get(Account, id).look("by the client")

    cluster.begin("store_crash")
    await asyncio.sleep(5)
    cluster.crash(dead.name)
    for id in sorted(set(IDS) - lost):
        assert await world.spawn(client.process, look(id), name="look") == (0, "")
    with pytest.raises(Unavailable, match="Partition 0"):
        await world.spawn(client.process, look(IDS[0]), name="look")
    assert lost != set(IDS)
    assert [each.system.ready for each in world.nodes if each is not dead] == [None, None]
    await cluster.heal()
    await asyncio.sleep(5)
    assert await world.spawn(client.process, look(IDS[0]), name="look") == (0, "")
    client.crash("by the test")


STEPS: list[str] = []


@step
async def homeless_tick() -> None:
    STEPS.append("tick")
    await asyncio.sleep(0.05)


@workflow(name="homeless.ticking")
async def ticking(run: Run) -> None:
    for _ in range(2_000):
        await homeless_tick()


async def exclude_a_ticking_node(cluster: SimulatedCluster):
    """Cut a node with a run off from home, and all other nodes from that run's partition. Return one of the others."""
    nodes = cluster.world.nodes
    other = next(each for each in nodes if each.system.region.shard_of(str(PAUSE_LIST)).epoch)
    partition = next(n for n in (1, 2) if n != other.system.region.shard_of(str(PAUSE_LIST)).number % 3)
    streams = {id: f"homeless.ticking/{id}" for id in ids_in(partition, 50, "homeless.ticking", of=3, shards=SHARDS)}
    id = next(id for id, stream in streams.items() if not other.system.region.shard_of(stream).epoch)
    await cluster.get(ticking, id).start()
    cluster.allow_errors("partition.unavailable")
    for each in nodes:
        lost = 0 if each.system.region.shard_of(streams[id]).epoch else partition
        fault = Fault("store_unreachable", cluster.world.loop.now_s, 60.0, each.name, 1.0, lost)
        end = INJECTIONS["store_unreachable"](cluster.world, fault)
        cluster.world.loop.call_later(60 if lost == 0 else 45, end)
    await asyncio.sleep(8)
    assert await steps_within(1)
    return other


async def steps_within(seconds: float) -> int:
    before = len(STEPS)
    await asyncio.sleep(seconds)
    return len(STEPS) - before


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.verifies("P28")
async def test_a_pause_waits_until_an_excluded_node_has_lost_its_shards(simulated_cluster) -> None:
    cluster = await start(simulated_cluster)
    other = await exclude_a_ticking_node(cluster)
    await cluster.world.spawn(other.process, other.system.resume(ticking), name="resume")
    with pytest.raises(OutcomeUnknown, match=r"the pause is stored.*Check Partition"):
        await cluster.world.spawn(other.process, other.system.pause(ticking), name="pause")
    assert await steps_within(1)
    await cluster.world.spawn(other.process, other.system.pause(ticking), name="pause")
    await asyncio.sleep(0.1)
    assert await steps_within(3) == 0
    await asyncio.sleep(20)


async def look_behind_a_take_over(cluster: SimulatedCluster) -> Balance:
    """Delay the result of a node's read until its shard has moved and changed. Return what that node then answers.

    This is the situation of https://github.com/etcd-io/etcd/issues/20418.
    """
    node = next(each for each in cluster.world.nodes if each.system.region.shard_of(f"account/{IDS[0]}").epoch)
    other = next(each for each in cluster.world.nodes if each is not node)
    partition = router_of(node.system.store).partitions.all[1]
    replicated, is_delayed = partition.replicated, True

    async def delayed(read, **options):
        result = await replicated(read, **options)
        while is_delayed and options.get("current"):
            await asyncio.sleep(0.01)
        return result

    async def call(system, name, *arguments):
        return await getattr(system.get(Account, IDS[0]), name)(*arguments)

    def call_on(where, *arguments):
        return cluster.world.loop.start_in(where.process, call(where.system, *arguments), name="call")

    partition.replicated = delayed
    cluster.begin("store_unreachable", node.name, intensity=1)
    await until(lambda: not node.system.clustering.cluster.valid())
    early = call_on(node, "look", "begins the read")
    await until(lambda: other.system.region.shard_of(f"account/{IDS[0]}").owner != node.address)
    await call_on(other, "move", "new", 5, "", "")
    late = call_on(node, "look", "after the move")
    await asyncio.sleep(0.05)
    is_delayed = False
    assert await early == (0, ""), "the delayed read has confirmed the earlier query"
    return await late


async def test_a_read_confirms_only_earlier_answers(simulated_cluster) -> None:
    assert await look_behind_a_take_over(await start(simulated_cluster)) == (5, "new")


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.parametrize(
    "switch",
    [
        edited(Shard.was_owned_after, "self._confirmed_reads > reads", "True"),
        edited(Shard.was_owned_after, "> reads", ">= reads"),
    ],
    ids=["no confirmation", "an earlier read confirms"],
)
async def test_without_its_confirmation_an_answer_is_stale(simulated_cluster, switch) -> None:
    with switch():
        assert await look_behind_a_take_over(await start(simulated_cluster)) == (0, "")


@pytest.mark.slow
@pytest.mark.mutation
async def test_the_check_finds_stale_reads_if_epochs_are_not_compared(simulated_cluster) -> None:
    with edited(WithoutHome._confirm, "if lease.epoch ==", "if True or lease.epoch ==")():
        cluster = await start(simulated_cluster)
        node = next(each for each in cluster.world.nodes if each.system.region.shard_of(f"account/{IDS[0]}").epoch)
        cluster.begin("store_unreachable", node.name, intensity=1)
        await asyncio.sleep(6)
        former = client_of(cluster, node)
        new = client_of(cluster, next(each for each in cluster.world.nodes if each is not node))
        await new.get(Account, IDS[0]).move("new", 5, "", "")
        await former.get(Account, IDS[0]).look("stale")
        with pytest.raises(AssertionError, match="look"):
            cluster.check(AccountModel())
