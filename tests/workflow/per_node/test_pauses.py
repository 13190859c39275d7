"""A paused run starts no attempt, and loses nothing."""

import asyncio

import pytest

from actorkit import Limit, Rejected, Rule, Run, RunCancelled, Worker, Workers, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit._node.admin import run_actions
from actorkit.errors import DeclarationError
from actorkit.workflow.per_node.pauses import Pauses
from actorkit.workflow.runner.coordinator import RunCoordinator
from tests.support.waiting import until
from tests.workflow.kit import (  # noqa: F401
    Approval,
    act,
    effects,
    no_effects,
    reaches,
    restarted,
    settings,
    slow,
    take_back,
)

outages = set()


@pytest.fixture(autouse=True)
def _outage():
    outages.add("bank")


@workflow(name="pauses-two")
async def two(run: Run) -> None:
    await run.do(slow(f"{run.id}1", 10), undo=take_back(f"{run.id}1"))
    await act(f"{run.id}2")


@step(name="pauses-pay", attempts=2, hold=True)
async def pay() -> str:
    effects.append("pay")
    if outages:
        raise ConnectionError("down")
    return "paid"


@workflow(name="pauses-order")
async def order(run: Run, timeout_s: float | None = None) -> str:
    async with asyncio.timeout(timeout_s):
        return (await asyncio.gather(pay(), run.do(slow("pack", 10), undo=take_back("pack"))))[0]


async def test_the_attempt_in_flight_is_stored_and_the_pause_survives_a_restart(actor_system):
    system = await actor_system()
    run = system.get(two, "a")
    await run.start()
    await asyncio.sleep(1)
    await run.pause("audit")
    status = await run.status()
    assert (status.phase, "audit" in status.why) == ("running", True)
    assert (await reaches(run, "paused")).step == "act"
    system = await restarted(actor_system, system)
    await asyncio.sleep(600)
    assert [(each.id, "audit" in each.why) async for each in system.runs(two, phase="paused")] == [("a", True)]
    assert (effects, system.runner.begun) == (["a1"], 0)
    await system.get(two, "a").resume()
    await system.get(two, "a").result()
    assert effects == ["a1", "a2"]
    with pytest.raises(Rejected, match="finished"):
        await system.get(two, "a").pause()


async def test_a_resume_before_the_attempt_has_ended_does_not_restart_it(actor_system):
    run = (await actor_system()).get(two, "a")
    await run.start()
    await asyncio.sleep(1)
    await run.pause(idempotency_key="k")
    await run.resume()
    await run.pause(idempotency_key="k")
    await run.result()
    assert effects == ["a1", "a2"]


@pytest.mark.parametrize(("signal_s", "expected"), [(50, "ann"), (150, "late")])
async def test_signals_and_timers_wait_and_keep_their_order(actor_system, signal_s, expected):
    """temporalio/temporal#3006 asks what happens to timeouts during a pause."""

    @workflow(name=f"pauses-approve-{signal_s}")
    async def approve(run: Run) -> str:
        try:
            async with asyncio.timeout(100):
                return (await run.wait(Approval)).by
        except TimeoutError:
            return "late"

    run = (await actor_system()).get(approve, "a")
    await run.start()
    await reaches(run, "waiting")
    await run.pause()
    await asyncio.sleep(signal_s)
    await run.signal(Approval("ann"))
    await asyncio.sleep(200)
    assert (await run.status()).phase == "paused"
    await run.resume()
    assert await run.result() == expected


async def test_a_cancellation_waits_for_the_resume(actor_system):
    run = (await actor_system()).get(two, "a")
    await run.start()
    await asyncio.sleep(1)
    await run.pause()
    await reaches(run, "paused")
    await run.cancel()
    assert "cancelled" in (await run.status()).why
    await run.resume()
    with pytest.raises(RunCancelled):
        await run.result()
    assert effects == ["a1", "not a1"]


async def test_pauses_use_up_no_attempts(actor_system):
    @step(name="pauses-flaky", attempts=8)
    async def flaky() -> None:
        effects.append("try")
        raise ConnectionError

    system = await actor_system(settings=settings(retry_first_s=2.0, retry_max_s=2.0))
    run = system.get(flaky, "f")
    await run.start()
    for _ in range(5):
        await asyncio.sleep(0.5)
        await run.pause()
        before = len(effects)
        await asyncio.sleep(100)
        assert len(effects) == before
        await run.resume()
    with pytest.raises(Rejected, match="8 times"):
        await run.result()
    assert len(effects) == 8


async def test_a_paused_workflow_stops_running_and_new_runs_until_it_is_resumed(actor_system):
    system = await actor_system()
    await system.get(two, "a").start()
    await asyncio.sleep(1)
    await system.pause(two, "outage")
    for id in "bc":
        await system.get(two, id).start()
    await system.get(two, "c").pause()
    for id in "ab":
        assert "outage" in (await reaches(system.get(two, id), "paused")).why
    assert await system.get(act, "other")("x") == "x"
    system = await restarted(actor_system, system)
    await system.get(two, "d").start()
    await system.get(two, "a").resume()
    await asyncio.sleep(100)
    assert effects == ["a1", "x"]
    await system.resume(two)
    await asyncio.sleep(1)
    assert (await system.get(two, "b").status()).phase == "running"
    await asyncio.gather(*(system.get(two, id).result() for id in "abd"))
    assert sorted(effects) == ["a1", "a2", "b1", "b2", "d1", "d2", "x"]


async def test_a_step_holds_its_run_until_an_operator_resumes_it(actor_system):
    system = await actor_system()
    await system.get(order, "o").start()
    status = await reaches(system.get(order, "o"), "held")
    assert (status.step, status.attempt, "ConnectionError" in status.why) == ("pauses-pay", 2, True)
    run = (await restarted(actor_system, system)).get(order, "o")
    await run.signal(Approval())
    await reaches(run, "held")
    assert effects == ["pay", "pay", "pack"]
    await run.resume()
    await reaches(run, "held")
    outages.clear()
    await run.resume()
    assert (await run.result(), effects[3:]) == ("paid", ["pay"] * 3)


async def test_a_held_run_shows_its_pause_once_a_signal_wakes_it(actor_system):
    run = (await actor_system()).get(order, "o")
    await run.start()
    await reaches(run, "held")
    await run.pause("audit")
    assert (await run.status()).phase == "held"
    await run.signal(Approval())
    assert "audit" in (await reaches(run, "paused")).why
    with pytest.raises(Rejected, match=r"is paused.*Resume"):
        await run.rewind("pay")
    outages.clear()
    await run.resume()
    assert await run.result() == "paid"
    assert effects == ["pay", "pay", "pack", "pay"]


async def test_a_resume_reaches_a_step_whose_sibling_is_still_running(actor_system):
    run = (await actor_system()).get(order, "o")
    await run.start()
    await asyncio.sleep(5)
    assert "resume" in (await run.status()).why
    outages.clear()
    await run.resume()
    assert (await run.result(), effects) == ("paid", ["pay", "pay", "pay", "pack"])


@pytest.mark.parametrize("timeout_s", [None, 100.0])
async def test_a_run_that_a_step_holds_can_be_cancelled_and_can_time_out(actor_system, timeout_s):
    run = (await actor_system()).get(order, "o")
    await run.start(timeout_s)
    await reaches(run, "held")
    if timeout_s is None:
        await run.cancel()
    await reaches(run, "refused")
    assert effects == ["pay", "pay", "pack", "not pack"]


def test_hold_needs_a_last_attempt():
    with pytest.raises(DeclarationError, match="attempts"):
        step(hold=True)(act.declared)


one = Limit("pauses-one", total=Rule(at_once=1))


@workflow(name="pauses-limited")
async def limited(run: Run) -> None:
    async with one(run):
        await slow(run.id, 10)


@step(name="pauses-pooled", on=Workers("pauses-pool"), attempts=1)
async def pooled(name: str) -> None:
    await slow(name, 10)


@workflow(name="pauses-queued")
async def queued(run: Run) -> None:
    await pooled(run.id)


@pytest.mark.thorough
@pytest.mark.parametrize("flow", [limited, queued], ids=["limit", "pool"])
@pytest.mark.parametrize("whole", [False, True])
async def test_paused_runs_leave_the_queues_of_limits_and_pools(actor_system, flow, whole):
    system = await actor_system()
    async with Worker(system, {"pauses-pool": 1}):
        runs = [system.get(flow, id) for id in "abcde"]
        for run in runs:
            await run.start()
            await asyncio.sleep(1.5)
        await (system.pause(flow) if whole else asyncio.gather(*(run.pause() for run in runs[:4])))
        await asyncio.sleep(60)
        assert effects == (["a"] if whole else ["a", "e"])
        paused = [system.get(flow, each.id) async for each in system.runs(flow, phase="paused")]
        await (system.resume(flow) if whole else asyncio.gather(*(run.resume() for run in paused)))
        began_s = asyncio.get_running_loop().time()
        await asyncio.gather(*(run.result() for run in runs))
        assert sorted(effects) == list("abcde")
        assert asyncio.get_running_loop().time() - began_s > 29, "one at a time"


async def test_one_resume_continues_a_run_whose_last_attempt_failed_during_the_pause(actor_system):
    """berenddeboer/ready-for-agent#1281: such a run could be neither retried nor resumed."""

    @step(name="pauses-last", attempts=1, hold=True)
    async def last() -> str:
        await asyncio.sleep(10)
        return await pay()

    run = (await actor_system()).get(last, "l")
    await run.start()
    await asyncio.sleep(1)
    await run.pause()
    await reaches(run, "paused")
    outages.clear()
    await run.resume()
    assert (await run.result(), effects) == ("paid", ["pay", "pay"])


async def test_a_wake_up_from_the_cache_gives_a_step_no_new_attempts(actor_system):
    @workflow(name="pauses-both")
    async def both(run: Run) -> None:
        await asyncio.gather(pay(), pooled("a"))

    system = await actor_system(settings=settings(pools="workers"))
    system.runner.services.parking.outcomes_min = 0
    run = system.get(both, "b")
    await run.start()
    await reaches(run, "waiting")
    async with Worker(system, {"pauses-pool": 1}):
        await reaches(run, "held")
    assert effects == ["pay", "pay", "a"]


async def test_a_pause_survives_a_restart_although_a_fail_over_has_lost_the_journals_mark(actor_system, monkeypatch):
    system = await actor_system()
    spread = Pauses._spread

    async def lose_the_mark(pauses, *arguments):
        monkeypatch.undo()
        system.store._features.discard("steering")
        del system.region.services.features._used["steering"]
        await spread(pauses, *arguments)

    monkeypatch.setattr(Pauses, "_spread", lose_the_mark)
    await system.pause(two, "incident")
    system = await restarted(actor_system, system)
    run = system.get(two, "a")
    await run.start()
    await reaches(run, "paused")
    assert effects == []


async def test_an_operator_ends_a_pause_that_came_while_a_node_read_the_paused_run(actor_system, monkeypatch):
    is_reading = asyncio.Event()
    may_read = asyncio.Event()

    async def held_up(coordinator, read=RunCoordinator.read_summary):
        is_reading.set()
        await may_read.wait()
        return await read(coordinator)

    system = await actor_system()
    await system.get(two, "a").start()
    await system.pause(two)
    await reaches(system.get(two, "a"), "paused")
    monkeypatch.setattr(RunCoordinator, "read_summary", held_up)
    resuming = asyncio.create_task(system.resume(two))
    await is_reading.wait()
    run = system.get(two, "a")
    await run.pause("audit")
    may_read.set()
    await resuming
    await until(lambda: not system.runner.under_way)
    assert "audit" in (await run.status()).why
    assert ["audit" in each.why async for each in system.runs(two)] == [True]
    report = await run_actions.resume(run_actions.Target(system.runner, PersistenceId("pauses-two", "a"), None))
    assert report.effect == "done"
    await run.result()
    assert effects == ["a1", "a2"]
