"""Operators find the runs whose step keeps failing, and the step at which a run has failed."""

import asyncio
import gc
from contextlib import suppress

import pytest

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Retry,
    Run,
    State,
    Worker,
    Workers,
    applies,
    command,
    step,
    step_attempt,
    workflow,
)
from actorkit.journal.memory import MemoryJournal
from actorkit.workflow.storage.failing import failing_runs
from actorkit.workflow.storage.listing import RunFilter, newest_runs
from actorkit.workflow.storage.transitions import RunTransitions
from tests.workflow.kit import Approval, reaches

pytestmark = pytest.mark.thorough


broken = set()


@pytest.fixture(autouse=True)
def service_is_down():
    broken.add("service")


async def call_service() -> None:
    if broken:
        raise OSError("the service is down")


async def time_out() -> None:
    if broken:
        await asyncio.Event().wait()


STEPS = {
    "plain": step(name="fa_plain")(call_service),
    "limited": step(name="fa_limited", attempts=1_000)(call_service),
    "passivated": step(name="fa_passivated", retry=Retry(first_s=25, factor=1))(call_service),
    "rare": step(name="fa_rare", retry=Retry(first_s=600))(call_service),
    "pooled": step(name="fa_pooled", on=Workers("fa-pool"))(call_service),
    "slow": step(name="fa_slow", timeout_s=4)(time_out),
}


class FaCalled(Event):
    pass


class FaState(State):
    @applies(FaCalled)
    def called(self, _: FaCalled) -> None:
        pass


class FaService(PersistentActor[FaState, FaCalled]):
    @command
    def call(self) -> None:
        if broken:
            raise OSError("the service is down")


@step
async def fa_fine() -> None:
    pass


@workflow
async def fa_flow(run: Run, kind: str) -> None:
    run.set_attributes(customer="acme")
    if kind == "entity":
        await run.get(FaService, "s").call()
    elif kind == "compensation":
        await run.do(fa_fine(), undo=STEPS["plain"]())
        raise Rejected("sold out")
    else:
        await STEPS[kind]()
    await run.wait(Approval)


async def failing(system):
    return {run.stream: run for _, run in await failing_runs(system.store, system.runner.services.clock.wall_us())}


async def marked(system):
    return await newest_runs(system.store, RunFilter(is_failing=True), limit=10)


@pytest.mark.parametrize("kind", [*STEPS, "entity", "compensation"])
async def test_a_step_is_reported_from_a_minute_after_its_first_failure_until_it_succeeds(actor_system, kind):
    system = await actor_system()
    async with Worker(system, {"fa-pool": 1}, grace_s=0):
        await system.get(fa_flow, "r").start(kind)
        await asyncio.sleep(55)
        assert await failing(system) == {}
        await asyncio.sleep(15)
        for _ in range(20):
            row = (await failing(system))["fa_flow/r"]
            assert row.step == {"entity": "FaService.call", "compensation": "fa_plain"}.get(kind, f"fa_{kind}")
            assert ("TimeoutError" if kind == "slow" else "the service is down") in row.why
            await asyncio.sleep(3.3)
        assert [run.attributes for run in await marked(system)] == [{"customer": "acme"}]
        broken.clear()
        await asyncio.sleep(600)
        assert await marked(system) == []
        assert [run.id async for run in system.runs(attributes={"customer": "acme"})] == ["r"]


@pytest.mark.parametrize("kind", ["plain", "passivated", "entity"])
async def test_the_minute_goes_on_when_the_run_moves_to_another_node(actor_system, kind):
    system = await actor_system()
    await system.get(fa_flow, "r").start(kind)
    await asyncio.sleep(40)
    await system.stop()
    system = await actor_system(journal=system.store)
    await asyncio.sleep(25)
    assert list(await failing(system)) == ["fa_flow/r"]


async def test_a_step_is_reported_while_its_retry_waits_in_a_queue(actor_system):
    system = await actor_system()
    async with Worker(system, {"fa-pool": 1}, grace_s=0):
        await system.get(fa_flow, "r").start("pooled")
        await asyncio.sleep(2)
    await asyncio.sleep(65)
    assert (await failing(system))["fa_flow/r"].phase == "waiting"


async def test_a_step_that_no_worker_accepts_is_reported(actor_system, monkeypatch):
    def mismatch(*_):
        raise TypeError("other parameters")

    monkeypatch.setattr(type(STEPS["pooled"]), "work", mismatch)
    system = await actor_system()
    async with Worker(system, {"fa-pool": 1}, grace_s=0):
        await system.get(fa_flow, "r").start("pooled")
        await asyncio.sleep(65)
        assert "other parameters" in (await failing(system))["fa_flow/r"].why


@pytest.mark.parametrize("kind", ["plain", "rare"])
async def test_a_paused_or_terminated_run_is_not_reported(actor_system, kind):
    system = await actor_system()
    run = system.get(fa_flow, "r")
    await run.start(kind)
    await asyncio.sleep(70)
    await run.pause()
    await reaches(run, "paused")
    assert await failing(system) == {}
    await run.resume()
    await asyncio.sleep(5)
    assert list(await failing(system)) == ["fa_flow/r"]
    await run.terminate()
    assert await marked(system) == []


@step(retry=Retry(first_s=100))
async def fa_long() -> None:
    if step_attempt().number == 1:
        raise OSError("a hiccup")
    await asyncio.sleep(3_600)


async def test_a_long_second_attempt_is_not_reported(actor_system):
    system = await actor_system()
    await system.get(fa_long, "r").start()
    await asyncio.sleep(70)
    assert len(await failing(system)) == 1
    await asyncio.sleep(35)
    assert await failing(system) == {}


async def test_the_search_reads_no_row_of_a_healthy_run(actor_system, monkeypatch):
    system = await actor_system()
    await system.get(fa_flow, "r").start("rare")
    await asyncio.sleep(70)
    monkeypatch.delattr(MemoryJournal, "read_runs")
    assert list(await failing(system)) == ["fa_flow/r"]


@pytest.mark.parametrize("kind", ["plain", "rare"])
async def test_a_run_stays_reported_while_a_signal_wakes_it(actor_system, kind):
    system = await actor_system()
    run = system.get(fa_flow, "r")
    await run.start(kind)
    await asyncio.sleep(70)
    await run.signal("unrelated")
    for _ in range(10):
        assert list(await failing(system)) == ["fa_flow/r"]
        await asyncio.sleep(0.3)


@workflow
async def fa_recovers(run: Run) -> None:
    await STEPS["plain"]()
    await fa_sibling()
    await run.wait(Approval)


async def test_a_mark_that_release_0_3_0_has_left_behind_selects_no_run(actor_system, monkeypatch):
    system = await actor_system()
    run = system.get(fa_recovers, "r")
    await run.start()
    await asyncio.sleep(70)
    assert len(await marked(system)) == 1
    monkeypatch.setattr(RunTransitions, "_index", lambda self, failing_us: None)
    broken.clear()
    await asyncio.sleep(60)
    for phase in "running", "waiting":
        assert [each.phase async for each in system.runs(fa_recovers)] == [phase]
        assert await marked(system) == []
        assert await failing(system) == {}
        await asyncio.sleep(100)
    await run.terminate()
    assert await marked(system) == []


@step(attempts=1)
async def fa_migrate(lasts_s: float = 0) -> None:
    await asyncio.sleep(lasts_s)
    raise OSError("down")


@step
async def fa_sibling() -> None:
    await asyncio.sleep(100)


@step(attempts=1)
async def fa_unlock(fails: bool) -> None:
    if fails:
        raise OSError("stuck")


@workflow
async def fa_upgrade(run: Run, how: str) -> None:
    try:
        if how == "beside another step":
            async with asyncio.TaskGroup() as group:
                group.create_task(fa_migrate())
                group.create_task(fa_sibling())
        async with asyncio.timeout(10):
            await fa_migrate(20 if how == "times out" else 0)
    except Rejected as error:
        if how == "is reworded":
            raise Rejected("The upgrade has failed.") from error
        raise
    finally:
        with suppress(*[Rejected] * (how == "cleanup fails quietly")):
            await fa_unlock(how.startswith("cleanup fails"))


@pytest.mark.parametrize(
    "how", ["plain", "beside another step", "times out", "is reworded", "cleanup fails quietly", "cleanup fails"]
)
async def test_a_failed_run_is_listed_at_the_step_that_failed_it(actor_system, how):
    system = await actor_system()
    with pytest.raises(Rejected):
        await system.get(fa_upgrade, "u")(how)
    listed = [run.step async for run in system.runs(fa_upgrade, phase="refused")]
    assert listed == ["fa_unlock" if how == "cleanup fails" else "fa_migrate"]


class FaBusy(Rejected):
    pass


@step
async def fa_poll() -> None:
    raise FaBusy("try later")


@step
async def fa_count_rejections() -> int:
    gc.collect()
    return sum(type(each) is FaBusy for each in gc.get_objects())


@workflow
async def fa_polling(run: Run) -> int:
    for _ in range(100):
        with suppress(FaBusy):
            await fa_poll()
    return await fa_count_rejections()


async def test_a_run_keeps_no_rejection_that_its_function_has_dropped(actor_system):
    system = await actor_system()
    assert await system.get(fa_polling, "p")() < 5
