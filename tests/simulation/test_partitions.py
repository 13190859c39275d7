"""The guarantees hold while single partitions fail, and the simulation notices if a protection is missing."""

import asyncio
import re
from pathlib import Path

import pytest

from actorkit import atomically
from actorkit._base.ids import shard_of
from actorkit.errors import CallError, JournalUnavailable
from actorkit.testing.simulation import NodeSettings, World
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.search import attempt
from actorkit.testing.simulation.store import SimulatedStore, StoreSettings, connect
from tests.simulation import pool_swarm, steering
from tests.simulation.accounts import Account, AccountModel
from tests.simulation.partition_switches import PARTITION_SWITCHES, PartitionSwitch
from tests.simulation.partition_trials import BANK, SERVER_KINDS, SIMULATIONS
from tests.support.tiers import slow_after

SEEDS_MAX = 80
"""About one seed in six, or more, finds each violation."""

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]


def assert_nothing_found(workload: str, seed: int) -> None:
    simulation = SIMULATIONS[workload]
    found = attempt(simulation, simulation.trial(seed), limit_s=0).findings
    assert not found, "\n".join([*map(str, found), f"repeat with: {simulation.repeat(seed)}"])


@pytest.mark.verifies("P14", "P15", "P24")
@pytest.mark.parametrize("number", slow_after(1, range(4), long_after=1))
@pytest.mark.parametrize("workload", SIMULATIONS)
def test_nothing_is_found_while_partitions_fail(workload: str, number: int, sim_seed: int) -> None:
    assert_nothing_found(workload, sim_seed + number)


@pytest.mark.slow
@pytest.mark.parametrize("workload", ["capacity", "bank"])
def test_nothing_is_found_if_notes_are_swept_at_once(workload: str, monkeypatch, sim_seed: int) -> None:
    """Marks then overtake messages, and sweeps meet transactions in progress."""
    monkeypatch.setattr("actorkit.journal.partitioned.upkeep._SWEEP_S", 0.05)
    monkeypatch.setattr("actorkit.journal.partitioned.upkeep._YOUNG_US", 0)
    assert_nothing_found(workload, sim_seed + 4)


@pytest.mark.slow
@pytest.mark.heavy
def test_requests_pauses_and_workers_survive_failing_partitions(sim_seed: int) -> None:
    steering.Trial(sim_seed, partitions=3).run()
    pool_swarm.world_of("all", sim_seed, partitions=3).play(pool_swarm.workload)


@pytest.mark.long
@pytest.mark.parametrize("number", range(20))
@pytest.mark.parametrize("workload", SIMULATIONS)
def test_fresh_seeds_of_partitions_find_nothing(workload: str, number: int, sim_seed: int) -> None:
    for seed in range(sim_seed + 10 * number, sim_seed + 10 * (number + 1)):
        assert_nothing_found(workload, seed)


@pytest.mark.slow
def test_one_seed_gives_one_run_with_partitions() -> None:
    assert BANK.run(BANK.trial(3)).digest == BANK.run(BANK.trial(3)).digest


@pytest.mark.slow
@pytest.mark.mutation
@pytest.mark.parametrize("switch", PARTITION_SWITCHES, ids=lambda switch: switch.name.replace(" ", "-"))
def test_without_a_protection_of_partitions_its_violation_is_found(switch: PartitionSwitch, sim_seed: int) -> None:
    seeds = range(sim_seed, sim_seed + SEEDS_MAX)
    with switch.off():
        seed = next((each for each in seeds if any(f.kind == switch.finds for f in switch.findings(each))), None)
    assert seed is not None
    assert switch.findings(seed) == [], "with the protection, the same trial finds nothing"


def test_the_docs_name_every_switch_of_partitions() -> None:
    text = Path(__file__).with_name("README.md").read_text()
    table = text[text.index("| switch for partitions |") :].partition("\n\n")[0]
    _, *rows = re.findall(r"^\| ([a-z][a-z -]*) \| ([^|]*) \|$", table, re.MULTILINE)
    assert rows == [(switch.name, switch.turns_off) for switch in PARTITION_SWITCHES]


@pytest.mark.parametrize("kind", ["store_crash", *SERVER_KINDS])
async def test_a_fault_of_one_server_stops_only_its_partition(simulated_cluster, kind: str) -> None:
    cluster = await simulated_cluster(Account, nodes=2, shards=3, partitions=3)
    ids = {shard_of(f"account/{n}", 3): str(n) for n in range(30)}

    async def transfer(key: str, *partitions: int) -> None:
        calls = [cluster.get(Account, ids[n]).move(f"{key}.{n}", 0, "", "") for n in partitions]
        await atomically(*calls, idempotency_key=key)

    await cluster.surely(lambda: transfer("before", 0, 1, 2))
    cluster.begin(kind, partition=1)
    await asyncio.sleep(5)
    with pytest.raises(CallError):
        await transfer("stopped", 0, 1)
    await transfer("unaffected", 0, 2)
    await cluster.heal()
    await cluster.surely(lambda: transfer("stopped", 0, 1))
    assert cluster.world.did[kind]
    cluster.check(AccountModel())


async def test_a_fail_over_just_before_a_hand_off_leaves_no_shard_without_an_owner(simulated_cluster, monkeypatch):
    cluster = await simulated_cluster(Account, nodes=2, shards=8, partitions=2)
    cluster.crash("node-2")
    await asyncio.sleep(40)
    store = cluster.node("node-1").system.store
    release = store.release

    async def fail_over_first(epochs, *, owner):
        if min(epochs) % 2:
            cluster.world.stores[1].fail_over()
        await release(epochs, owner=owner)

    monkeypatch.setattr(store, "release", fail_over_first)
    cluster.start("node-2")
    while not cluster.world.stores[1].did["store_failover"]:
        await asyncio.sleep(0.001)
    monkeypatch.undo()
    await asyncio.sleep(5)
    served = [shard for node in cluster.world.nodes for shard in node.system.region.leases.tenures]
    assert sorted(served) == list(range(8))


async def test_a_partition_that_cannot_exist_is_an_error(simulated_cluster) -> None:
    with pytest.raises(ValueError, match="partitions"):
        await simulated_cluster(Account, partitions=0)
    with pytest.raises(ValueError, match="shards"):
        await simulated_cluster(Account, shards=1, partitions=2)
    cluster = await simulated_cluster(Account, partitions=2)
    with pytest.raises(ValueError, match="partition 2"):
        cluster.begin("store_crash", partition=2)


def test_a_start_that_a_crash_has_cut_short_leaves_no_error() -> None:
    async def story(world: World) -> None:
        await asyncio.sleep(1)
        node.crash("while it is up")
        node.start()
        await asyncio.sleep(0.0001)
        node.crash("while it opens the journal")

    world = World(1, NodeSettings(), nodes=1, store=StoreSettings(partitions=2))
    [node] = world.nodes
    world.run(story)
    assert node.start_error is None


async def test_a_promoted_standby_cannot_confirm_a_read_of_its_predecessor() -> None:
    servers = [SimulatedStore(asyncio.get_running_loop(), stream(n, "store")) for n in range(2)]
    router = connect(servers)
    await router.open(2)

    async def read(store):
        found = await store.status()
        servers[1].fail_over()
        return found

    with pytest.raises(JournalUnavailable, match="Partition 1"):
        await router.partitions.all[1].replicated(read)


@pytest.mark.parametrize("at_s", [2.0, 2.2, 2.4])
async def test_a_failed_sync_in_a_probe_ends_the_node(simulated_cluster, at_s: float) -> None:
    """One of the two nodes has no shard in the partition, so none of its other work meets the failure."""
    cluster = await simulated_cluster(Account, nodes=2, shards=2, partitions=2)
    await asyncio.sleep(at_s)
    cluster.begin("sync_error", intensity=0, partition=1)
    await asyncio.sleep(10)
    assert sorted(node.lives for node in cluster.world.nodes) == [1, 2]
