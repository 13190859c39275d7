"""Directed scenarios for the pool protocol. Each passes as it is, and fails without the guard that it aims at."""

import asyncio
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from actorkit.workers import backlog, entity
from actorkit.workers.monitor import PoolMonitor
from actorkit.workers.placements import Placements
from actorkit.workflow.attempt.pools import Report
from actorkit.workflow.per_node.worker_links import WorkerLinks
from actorkit.workflow.runner import pooled_step
from actorkit.workflow.runner.host import RunHost
from actorkit.workflow.runner.pooled_step import PooledStep
from actorkit.workflow.runner.progress_saver import ProgressSaver
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from tests.simulation.pool_program import POOL, seen
from tests.simulation.pool_world import PoolWorld
from tests.support.tiers import slow_after

pytestmark = pytest.mark.thorough


async def messages_return_after_the_end(world):
    await world.start("plain", 2)
    await world.finish("plain")
    for _ in range(4):
        world.messages.replay("leave", "Attach", "Report", "enter", "sync", "placed")
        await asyncio.sleep(1)


async def reports_are_repeated(world):
    await world.start("parts", 2)
    await world.started("parts", 2)
    world.messages.replay("Report", "Attach")
    await world.finish("parts")


async def an_attach_overtakes_the_reply_to_a_sync(world):
    world.messages.delays_s["sync reply"] = 2
    await asyncio.sleep(1.5)
    await world.start("plain", 4)
    await world.finish("plain")


async def a_running_step_is_cancelled(world):
    await world.start("cancel", 0)
    await world.started("cancel.1")
    world.owner("sp_run/cancel").crash("by the scenario")
    await world.intervene("cancel")
    await world.finish("cancel")


async def a_wake_up_is_lost(world):
    with patch.object(PoolMonitor, "tell", nothing):
        for n in range(3):
            await world.start(f"plain-{n}", 1)
        await world.finish("plain-1")
        await asyncio.sleep(0.2)
    await world.finish("plain-2", within_s=10)


async def the_database_is_down_for_long(world):
    await world.start("plain", 35)
    await world.started("plain")
    world.store.crash()
    await asyncio.sleep(20)
    world.store.start()
    # The worker is the last to reach the database again, so it loses its membership.
    world.store.faults.unreachable["worker-1"] = True
    await asyncio.sleep(8)
    world.store.faults.unreachable.clear()
    await world.finish("plain")


async def a_step_kills_its_workers(world):
    world.may_restart = True
    await world.start("plain", 3)
    await world.start("kill", 0)
    await world.reaches("kill", "held")
    await world.finish("plain", within_s=10)
    assert len(seen.of("kill")) == 5


async def a_worker_cannot_reach_one_node(world):
    world.may_restart, world.isolated = True, {"worker-1"}
    await world.start("cancel", 0)
    await world.started("cancel.1")
    world.network.cut("worker-1", node := world.owner("sp_run/cancel").name)
    await world.intervene("cancel")
    await asyncio.sleep(25)
    world.network.mend("worker-1", node)
    await world.finish("cancel")


async def a_worker_rejects_an_attach_while_the_run_asks_the_pool(world):
    links = world.workers[0].system.runner.services.workers
    ((id, attach),) = links.workers.items()

    def reject_once(sender, message):
        links.workers[id], world.messages.delays_s["enter reply"] = attach, 0.5
        owner = world.owner("sp_run/plain")
        step = owner.system.runner.services.workers.followers[message.token]
        world.loop.call_in(owner.process, 0, step.notify, None)
        world.loop.call_later(0.1, links.send, sender, Report(message.token, is_known=False))

    links.workers[id] = reject_once
    await world.start("plain", 0)
    await world.finish("plain", within_s=5)


async def a_ticket_is_dropped_while_its_run_is_saved_as_waiting(world):
    """The node then crashes before it has loaded the run again."""
    save, owner = ProgressSaver.save, world.owner("sp_run/plain-2")

    def saving(saver, execution, activity, saved, phase, more):
        for _, id in more.get("tickets", ()):
            saver._region.begin(run_call(saver._region, saver._pid, RunEntity.ticket_dropped, id))
        save(saver, execution, activity, saved, phase, more)

    for n in range(3):
        await world.start(f"plain-{n}", 8 * (n < 2))
        await asyncio.sleep(0.5)
    ids = tuple((await world.pool()).waiting)
    await world.call("plain-2", lambda _, system: system.runner.services.workers.call(POOL, "leave", ids))
    with patch.object(ProgressSaver, "save", saving), patch.object(RunHost, "_execute", nothing):
        await world.reaches("plain-2", "waiting")
        owner.crash("by the scenario")
    await world.finish("plain-2", within_s=30)


async def a_rewind_leaves_an_attempt_behind(world):
    await world.start("rewind", 20)
    await world.intervene("rewind")
    await asyncio.sleep(7)
    assert [each.is_running for each in seen.of("rewind")] == [False, False, True]
    await world.finish("rewind")


async def a_node_crashes_before_it_returns_a_ticket(world):
    with patch.object(WorkerLinks, "_send_returned", nothing):
        await world.start("plain", 2)
        await world.reaches("plain", "over")
        assert (await world.pool()).placed
        world.owner("sp_run/plain").crash("by the scenario")
    await world.finish("plain")

    async def is_returned():
        return not (await world.pool()).placed

    await world.until(is_returned, "leak", within_s=15)


async def a_node_crashes_just_after_a_wake_up(world):
    for n in range(3):
        await world.start(f"plain-{n}", 8)
    await world.reaches("plain-2", "waiting")
    while not seen.of("plain-2"):
        await asyncio.sleep(0.05)
    world.owner("sp_run/plain-2").crash("by the scenario")
    await world.finish("plain-2", within_s=20)


async def a_pool_forgets_that_it_has_stopped_an_attempt(world):
    await world.start("terminate", 0)
    await world.started("terminate.1")
    placements = world.workers[0].placements
    listed = list(placements.attempts)
    await world.intervene("terminate")
    await world.finish("terminate")
    while not placements.unwanted:
        await asyncio.sleep(0.001)
    # These are the answers of a pool that has moved before the worker's confirmation has reached it.
    for _ in range(2):
        placements.synced(placements._round, [], listed)
    world.messages.replay("Attach")
    await asyncio.sleep(0.01)


def nothing(*_):
    return ()


def append_all_parts(step, report, reported=PooledStep.reported):
    reported(step, replace(report, first=step._parts))


def forget_all_unlisted(placements, round, known, listed, synced=Placements.synced):
    synced(placements, round, list(placements.attempts), listed)


async def stop_without_asking(step, ask=PooledStep._ask):
    return pooled_step._ABSENT if step.is_stopped else await ask(step)


def trust_the_membership(monitor, state):
    members = {str(member.node) for member in monitor._links.cluster.members}
    return [id for id, offer in state.workers.items() if offer.member not in members]


MUTATIONS = {
    "late attach": (messages_return_after_the_end, "once", Placements, "_has_ended", nothing),
    "late enter": (messages_return_after_the_end, "leak", entity.PoolEntity, "_drop", nothing),
    "repeated parts": (reports_are_repeated, "result", PooledStep, "reported", append_all_parts),
    "old list": (an_attach_overtakes_the_reply_to_a_sync, "stall", Placements, "synced", forget_all_unlisted),
    "unconfirmed stop": (a_running_step_is_cancelled, "overlap", PooledStep, "_ask", stop_without_asking),
    "one wake-up": (a_wake_up_is_lost, "stall", PoolMonitor, "due", nothing),
    "no repair": (a_node_crashes_before_it_returns_a_ticket, "leak", PoolMonitor, "_told", nothing),
    "members only": (the_database_is_down_for_long, "(once|stall)", PoolMonitor, "lost_workers", trust_the_membership),
    "no suspects": (a_step_kills_its_workers, "stall", backlog, "_SUSPECT_LOSSES", 1_000),
}
SCENARIOS = [
    a_worker_rejects_an_attach_while_the_run_asks_the_pool,
    a_ticket_is_dropped_while_its_run_is_saved_as_waiting,
    *dict.fromkeys(scenario for scenario, *_ in MUTATIONS.values()),
    a_worker_cannot_reach_one_node,
    a_rewind_leaves_an_attempt_behind,
    a_pool_forgets_that_it_has_stopped_an_attempt,
]


def play(scenario, seed):
    async def when_settled(world):
        await asyncio.sleep(3)
        await scenario(world)

    PoolWorld(seed).play(when_settled)


@pytest.mark.parametrize("scenario", slow_after(4, SCENARIOS))
def test_the_invariants_hold(scenario, sim_seed):
    play(scenario, sim_seed)


@pytest.mark.mutation
@pytest.mark.parametrize("name", slow_after(1, MUTATIONS))
def test_a_missing_guard_is_noticed(name, sim_seed):
    scenario, invariant, *mutation = MUTATIONS[name]
    with patch.object(*mutation), pytest.raises(AssertionError, match=f"^{invariant}"):
        play(scenario, sim_seed)
