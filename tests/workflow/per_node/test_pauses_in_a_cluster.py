"""A pause binds the nodes that were cut off, frozen, leaving or joining when it began."""

import asyncio

import pytest

from actorkit import Retry, step
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.workflow.per_node import pauses
from actorkit.workflow.runner.coordinator import RunCoordinator
from tests.workflow.kit import effects, no_effects, on_first_node  # noqa: F401

pytestmark = pytest.mark.thorough

_IDS = [f"k{number}" for number in range(12)]


@step(name="cluster-pause-knock", retry=Retry(first_s=0.3, factor=1))
async def knock() -> None:
    effects.append(asyncio.get_running_loop().now_s)
    raise ConnectionError


async def knocking_cluster(simulated_cluster):
    cluster = await simulated_cluster(knock.job.runs, nodes=2)
    await asyncio.sleep(10)
    for id in _IDS:
        await cluster.get(knock.job, id).start()
    await asyncio.sleep(1)
    assert cluster.node("node-2").system.runner.under_way
    return cluster


async def pause_each_run(system):
    for id in _IDS:
        await system.get(knock.job, id).pause()


async def pause_workflow(system):
    await system.pause(knock.job)


@pytest.mark.verifies("P28")
@pytest.mark.parametrize("pause", [pause_each_run, pause_workflow])
@pytest.mark.parametrize("fault", ["store_unreachable", "pause", "leave"])
async def test_a_node_that_has_missed_a_pause_starts_no_attempt(simulated_cluster, fault, pause):
    cluster = await knocking_cluster(simulated_cluster)
    cluster.begin(fault, "node-2")
    await on_first_node(cluster, pause)
    await asyncio.sleep(2)
    await cluster.heal()
    await asyncio.sleep(5)
    assert effects == []


@pytest.mark.verifies("P28")
async def test_a_pause_whose_commit_was_in_doubt_holds_as_soon_as_it_returns(actor_system, monkeypatch):
    async def slowly(coordinator, read=RunCoordinator.read_summary):
        await asyncio.sleep(2)
        return await read(coordinator)

    journal = FaultyJournal(MemoryJournal())
    run = (await actor_system(journal=journal)).get(knock.job, "k")
    await run.start()
    await asyncio.sleep(1)
    monkeypatch.setattr(RunCoordinator, "read_summary", lambda each: asyncio.create_task(slowly(each)))
    journal.faults.append(BatchFault.UNCERTAIN_STORED)
    await run.pause()
    effects.clear()
    await asyncio.sleep(5)
    assert effects == []
    await run.resume()
    await asyncio.sleep(5)
    assert effects


async def test_a_node_that_rejoins_reads_the_paused_workflows_before_it_executes_runs(simulated_cluster, monkeypatch):
    async def slowly(*arguments, read=pauses.stored_state):
        await asyncio.sleep(8)
        return await read(*arguments)

    cluster = await knocking_cluster(simulated_cluster)
    cluster.begin("store_unreachable", "node-2")
    await on_first_node(cluster, pause_workflow)
    monkeypatch.setattr(pauses, "stored_state", slowly)
    await cluster.heal()
    await asyncio.sleep(20)
    assert effects == []
    monkeypatch.undo()
    await on_first_node(cluster, lambda system: system.resume(knock.job))
    await asyncio.sleep(20)
    assert {(await cluster.get(knock.job, id).status()).phase for id in _IDS} == {"running"}


async def test_the_only_node_left_learns_of_the_first_pause_when_it_rejoins(simulated_cluster):
    cluster = await knocking_cluster(simulated_cluster)
    cluster.begin("store_unreachable", "node-2")
    await on_first_node(cluster, pause_workflow)
    cluster.node("node-1").start = lambda: None
    cluster.node("node-1").leave()
    await asyncio.sleep(20)
    healing = asyncio.create_task(cluster.heal())
    await asyncio.sleep(20)
    healing.cancel()
    assert all(shard.epoch for shard in cluster.node("node-2").system.region.shards)
    assert effects == []
