"""A node that stops, or hands off a shard, lets running steps finish and stores their results."""

import asyncio
import threading
from functools import partial

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Rejected, Run, StepFailed, SystemSettings, publish, step, workflow
from actorkit.workflow.settings import WorkflowSettings
from tests.support.waiting import until
from tests.workflow.kit import act, crashed, effects, no_effects, restarted, settings, slow

pytestmark = pytest.mark.thorough

__all__ = ["no_effects"]


@workflow(name="grace-two-steps")
async def two_steps(run: Run, seconds: float) -> None:
    await slow(run.id, seconds)
    await act(f"after {run.id}")


async def stop_s(system):
    began_s = system.loop.time()
    await system.stop()
    return system.loop.time() - began_s


async def test_a_step_that_finishes_in_time_runs_once_and_the_next_waits_for_the_next_node(actor_system):
    system = await actor_system()
    await system.get(two_steps, "r").start(4)
    await asyncio.sleep(1)
    assert await stop_s(system) == pytest.approx(3, abs=0.2)
    assert effects == ["r"]
    await (await actor_system(journal=system.store)).get(two_steps, "r").result()
    assert effects == ["r", "after r"]


async def test_a_longer_step_is_cancelled_named_and_repeated(actor_system):
    system = await actor_system()
    await system.get(two_steps, "r").start(100)
    await asyncio.sleep(1)
    with capture_logs() as logged:
        assert await stop_s(system) == pytest.approx(10, abs=0.2)
    assert [line["steps"] for line in logged if line["event"] == "workflow.grace_over"] == [
        ["grace-two-steps/r slow#1"]
    ]
    await (await actor_system(journal=system.store)).get(two_steps, "r").result()
    assert effects == ["r cancelled", "r", "after r"]


@workflow(name="grace-parallel")
async def parallel(run: Run) -> None:
    await asyncio.gather(slow("before", 0.1), slow("during", 3), slow("too long", 100))


async def test_each_finished_step_of_a_run_is_stored_although_another_is_cut_off(actor_system):
    system = await actor_system()
    await system.get(parallel, "r").start()
    await asyncio.sleep(0.2)
    await (await restarted(actor_system, system)).get(parallel, "r").result()
    assert effects == ["before", "during", "too long cancelled", "too long"]


@step(name="grace-ends", attempts=2)
async def ends(how: str) -> str:
    effects.append(how)
    publish(len(effects))
    try:
        await asyncio.sleep(100 if how == "swallows" else 3)
    except asyncio.CancelledError:
        return "partial"
    if how == "swallows":
        return "whole"
    raise Rejected("declined") if how == "rejects" else OSError("down")


@workflow(name="grace-ending")
async def ending(run: Run, how: str) -> str:
    return await ends(how)


@pytest.mark.parametrize(("how", "error", "starts"), [("rejects", Rejected, 1), ("fails", StepFailed, 2)])
async def test_a_rejection_or_a_failure_in_the_grace_period_counts(actor_system, how, error, starts):
    system = await actor_system()
    await system.get(ending, "r").start(how)
    await asyncio.sleep(1)
    await system.stop()
    assert effects == [how]
    with pytest.raises(error):
        await (await actor_system(journal=system.store)).get(ending, "r").result()
    assert effects == [how] * starts


async def test_what_a_step_returns_after_it_was_cut_off_is_discarded(actor_system):
    system = await actor_system()
    await system.get(ending, "r").start("swallows")
    await asyncio.sleep(1)
    run = (await restarted(actor_system, system)).get(ending, "r")
    assert await run.result() == "whole"
    assert [part.value async for part in run.parts()] == [2]


@step(name="grace-export", attempts=1)
async def export(name: str) -> str:
    effects.append(name)
    await asyncio.sleep(100)
    return name


@workflow(name="grace-exporting")
async def exporting(run: Run) -> str:
    await slow("prepared", 3)
    return await export(run.id)


@pytest.mark.verifies("P8")
@pytest.mark.parametrize(("stops", "starts"), [(1, 2), (5, 6)])
async def test_clean_stops_use_up_no_attempt_and_leave_the_first_crash_free(actor_system, stops, starts):
    """The first stop defers the step, and the others interrupt it."""
    system = await actor_system()
    await system.get(exporting, "r").start()
    for _ in range(stops):
        await asyncio.sleep(1)
        system = await restarted(actor_system, system)
    await asyncio.sleep(1)
    system = await crashed(actor_system, system)
    assert await system.get(exporting, "r").result() == "r"
    assert effects == ["prepared", *["r"] * starts]


@pytest.mark.verifies("P8")
async def test_joins_and_leaves_use_up_no_attempt(simulated_cluster):
    cluster = await simulated_cluster(export.job.runs, nodes=2)
    jobs = [cluster.get(export, str(number)) for number in range(12)]
    for job in jobs:
        await job.start("export")
    for node in cluster.world.nodes * 2:
        await asyncio.sleep(15)
        node.leave()
        await until(lambda node=node: not node.up)
        await until(lambda node=node: node.up)
    assert [await job.result() for job in jobs] == ["export"] * 12
    assert len(effects) > 3 * 12


async def test_a_system_without_running_steps_stops_at_once(actor_system):
    system = await actor_system()
    await system.get(ending, "r").start("fails")
    await asyncio.sleep(3.01)
    assert await stop_s(system) < 0.2


@pytest.mark.parametrize("change", ["leaves", "joins"])
async def test_a_hand_off_repeats_no_step_and_calls_go_on_meanwhile(simulated_cluster, change):
    patient = SystemSettings(workflows=WorkflowSettings(stop_timeout_s=30))
    cluster = await simulated_cluster(two_steps.runs, nodes=2, settings=patient)
    if change == "joins":
        cluster.crash("node-1")
    await asyncio.sleep(6)
    runs = [cluster.get(two_steps, str(number)) for number in range(12)]
    for run in runs:
        await cluster.surely(partial(run.start, 20))
    cluster.start("node-1") if change == "joins" else cluster.node("node-1").leave()
    await asyncio.sleep(5)
    async with asyncio.timeout(1):
        assert [(await run.status()).step for run in runs] == ["slow"] * 12
    for run in runs:
        await run.result()
    assert sorted(effects) == sorted(f"{prefix}{number}" for number in range(12) for prefix in ("", "after "))


async def test_runs_go_on_promptly_when_their_node_leaves(simulated_cluster):
    cluster = await simulated_cluster(two_steps.runs, nodes=2)
    await asyncio.sleep(6)
    runs = [cluster.get(two_steps, str(number)) for number in range(24)]
    for run in runs:
        await run.start(2)
    cluster.node("node-1").leave()
    async with asyncio.timeout(5):
        for run in runs:
            await run.result()
    assert len(set(effects)) == len(effects) == 48


async def test_a_node_stops_although_its_hand_offs_ended_during_a_grace_period(simulated_cluster):
    """``asyncio.run`` cancels all tasks after ``sys.exit``, and only then does ``async with`` stop the node."""
    cluster = await simulated_cluster(two_steps.runs, nodes=2)
    cluster.crash("node-1")
    await asyncio.sleep(6)
    for number in range(12):
        await cluster.surely(partial(cluster.get(two_steps, str(number)).start, 900))
    cluster.start("node-1")
    await asyncio.sleep(3)
    for task in asyncio.all_tasks():
        if task.get_name() == "actorkit.handoffs":
            task.cancel()
    node = cluster.node("node-2")
    node.leave()
    await until(lambda: not node.up, "the node stops", within_s=60)
    cluster.crash("node-1")


async def test_runs_go_on_when_the_node_that_wanted_their_shards_dies(simulated_cluster):
    patient = SystemSettings(workflows=WorkflowSettings(stop_timeout_s=1000))
    cluster = await simulated_cluster(two_steps.runs, nodes=2, settings=patient)
    cluster.crash("node-1")
    await asyncio.sleep(6)
    for number in range(20):
        await cluster.surely(partial(cluster.get(two_steps, f"long {number}").start, 900))
    cluster.start("node-1")
    await asyncio.sleep(3)
    runs = [cluster.get(two_steps, str(number)) for number in range(12)]
    for run in runs:
        await run.start(0)
    await asyncio.sleep(1)
    assert 0 < len(effects) < 24
    cluster.crash("node-1")
    await asyncio.sleep(10)
    assert len(set(effects)) == len(effects) == 24
    cluster.crash("node-2")


began, release = threading.Event(), threading.Event()


@step(name="grace-block")
def block() -> int:
    effects.append("block")
    began.set()
    assert release.wait(60)
    return 7


@workflow(name="grace-blocking")
async def blocking(run: Run) -> int:
    return await block()


async def test_the_result_of_a_thread_is_stored(tmp_path):
    url = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(url, shards=2, settings=settings(stop_timeout_s=60)) as system:
        await system.get(blocking, "r").start()
        assert await asyncio.to_thread(began.wait, 60)
        stopping = asyncio.create_task(system.stop())
        while not system.runner.services.grace.leaving:
            await asyncio.sleep(0.005)
        release.set()
        await stopping
    async with ActorSystem(url) as system:
        assert await system.get(blocking, "r").result() == 7
    assert effects == ["block"]
