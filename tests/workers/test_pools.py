"""Plain use of pools, on virtual time and with slots in the test's process."""

import asyncio
import gc
import weakref
from collections import Counter
from contextlib import suppress
from datetime import date

import pytest
from msgspec.structs import replace

from actorkit import (
    HoldRun,
    Rejected,
    Rule,
    Run,
    RunCancelled,
    StepFailed,
    Worker,
    Workers,
    context,
    current_context,
    last_progress,
    progress,
    publish,
    step,
    step_key,
    workflow,
)
from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.limits import entity as limits
from actorkit.testing import faked
from actorkit.testing.systems import ALONE
from actorkit.workers.declaration import POOLS
from actorkit.workers.entity import PoolEntity
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.stored_state import stored_state

NAME = "plain-pool"
ON_WORKERS = replace(ALONE, workflows=WorkflowSettings(pools="workers"))
pool = Workers(NAME)


class Seen:
    def __init__(self):
        self.log, self.starts, self.now, self.peak, self.is_broken = [], [], Counter(), Counter(), False


seen = Seen()


@pytest.fixture(autouse=True)
def fresh():
    seen.__init__()
    Workers(NAME)


@step(on=pool)
async def pl_work(name: str, seconds: float) -> str:
    seen.starts.append(name)
    for each in (name[0], None):
        seen.now[each] += 1
        seen.peak[each] = max(seen.peak[each], seen.now[each])
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        await asyncio.sleep(0.5)
        seen.log.append(f"{name} stopped")
        raise
    finally:
        seen.now.subtract((name[0], None))
    return name.upper()


@step(on=pool, attempts=3, timeout_s=60)
async def pl_limited(name: str) -> str:
    return name


@step(on=pool)
async def pl_undo() -> None:
    seen.log.append("undone")


@workflow
async def pl_one(run: Run, seconds: float = 1, priority: int = 0) -> str:
    """The first letter of the run's id is its key."""
    return await pl_work.options(key=run.id[0], priority=priority)(run.id, seconds)


@workflow
async def pl_three_attempts(run: Run, earlier: int = 0) -> str:
    for _ in range(earlier):
        await asyncio.sleep(0.001)
    return await pl_limited.options(key=run.id[0])(run.id)


@workflow
async def pl_saga(run: Run) -> str:
    return await run.do(pl_work(run.id, 100), undo=pl_undo())


@workflow
async def pl_fan(run: Run, count: int) -> int:
    return len(await asyncio.gather(*(pl_work(f"f{n}", 1) for n in range(count))))


@workflow
async def pl_breaks(run: Run) -> str:
    task = asyncio.ensure_future(pl_work(run.id, 10))
    await asyncio.sleep(2)
    if seen.is_broken:
        raise HoldRun("broken")
    return await task


async def state_of(system):
    return await stored_state(system.store, PoolEntity, f"actorkit.pool/{NAME}")


async def tickets(system):
    await asyncio.sleep(0.01)
    state = await state_of(system)
    return len(state.placed), len(state.waiting)


async def queue(system, *ids, **options):
    for id in ids:
        await system.get(pl_one, id).start(**options)
        await asyncio.sleep(0.001)


async def results(system, *ids):
    async with asyncio.timeout(3_600):
        return [await system.get(pl_one, id).result() for id in ids]


async def test_a_step_is_local_in_tests_without_a_worker(actor_system):
    system = await actor_system()
    assert await system.get(pl_one, "a")() == "A"
    assert "workers" not in await system.store.features()


async def test_capacity_follows_the_slots_of_the_workers(actor_system):
    system = await actor_system()
    async with Worker(system, {NAME: 2}):
        async with Worker(system, {NAME: 3}):
            assert await system.get(pl_fan, "a")(20) == 20
        assert seen.peak.pop(None) == 5
        assert await system.get(pl_fan, "b")(20) == 20
    assert (seen.peak[None], len(seen.starts), await tickets(system)) == (2, 40, (0, 0))
    assert not (await state_of(system)).workers


async def test_priority_comes_first_and_then_keys_take_turns(actor_system):
    system = await actor_system(settings=ON_WORKERS)
    await queue(system, "a1", "a2", "a3", "b1", "b2")
    await queue(system, "c1", priority=1)
    assert system.runner.under_way == 0
    async with Worker(system, {NAME: 1}):
        await results(system, "a3")
    assert seen.starts == ["c1", "a1", "b1", "a2", "b2", "a3"]


async def test_rules_limit_each_key_and_the_rate(actor_system):
    Workers(NAME, total=Rule(per_second=10), each_key=Rule(at_once=2))
    system, ids = await actor_system(), [f"{key}{n}" for key in "ab" for n in range(6)]
    async with Worker(system, {NAME: 10}):
        await queue(system, *ids)
        await asyncio.sleep(0.25)
        assert len(seen.starts) == 3
        await results(system, *ids)
    assert seen.peak == {"a": 2, "b": 2, None: 4}


async def test_a_rate_keeps_placing_steps_after_a_clock_that_was_ahead(actor_system):
    Workers(NAME, total=Rule(per_second=1))
    system = await actor_system()
    async with Worker(system, {NAME: 10}):
        actor_system.clock.jump(86_400)
        await queue(system, "first", seconds=0)
        await results(system, "first")
        actor_system.clock.jump(-86_400)
        await queue(system, *"abcdefgh", seconds=0)
        await asyncio.sleep(4.5)
        assert len(seen.starts) in (5, 6)


async def test_the_status_says_why_a_step_waits_and_stays_current(actor_system, monkeypatch):
    system = await actor_system(settings=ON_WORKERS)
    await queue(system, "a", "b", seconds=100)

    async def why():
        await asyncio.sleep(1)
        status = await system.get(pl_one, "b").status()
        assert (status.phase, status.waiting_for) == ("waiting", (f"a slot of pool {NAME} for pl_work",))
        return status.why

    assert f"Pool {NAME} has no workers" in await why()
    with monkeypatch.context() as patch:
        patch.delitem(POOLS[NAME].steps, "pl_work")
        await (old := Worker(system, {NAME: 1})).start()
    assert f"No worker of pool {NAME} has the step pl_work" in await why()
    assert await system.get(pl_three_attempts, "z")() == "z"
    async with Worker(system, {NAME: 1}, grace_s=0):
        assert await why() == ""
        assert seen.starts == ["a"]
    await old.stop()


@pytest.mark.parametrize("slots", [0, 1])
async def test_a_retry_continues_from_the_progress_under_the_same_key_and_context(actor_system, slots):
    async def counting(name):
        seen.log.append((last_progress(), step_key(), dict(current_context())))
        progress({"done": len(seen.log), "day": date(2027, 1, 2)})
        publish(len(seen.log))
        await asyncio.sleep(10)
        if len(seen.log) == 1:
            raise OSError("flaky")
        return name

    system = await actor_system()
    run, worker = system.get(pl_three_attempts, "a"), Worker(system, {NAME: 1})
    if slots:
        await worker.start()
    with faked(pl_limited, by=counting), context(user="u-1"):
        await run.start()
        await asyncio.sleep(15)
        status = await run.status()
        await run.result()
    await worker.stop()
    assert (status.attempt, status.error, status.progress) == (2, "OSError: flaky", {"done": 2, "day": "2027-01-02"})
    same = seen.log[0][1], {"user": "u-1"}
    assert seen.log == [(None, *same), ({"done": 1, "day": date(2027, 1, 2)}, *same)]
    assert [part async for part in run.parts()] == [(0, 2)]


async def test_the_progress_of_a_local_step_outlasts_its_node(actor_system):
    async def counting(name, seconds):
        seen.log.append(last_progress(0))
        for done in range(last_progress(0), 40):
            await asyncio.sleep(1)
            progress(done + 1)
        return name

    with faked(pl_work, by=counting):
        system = await actor_system()
        await queue(system, "a")
        await asyncio.sleep(7.5)
        await system.stop()
        assert await results(await actor_system(journal=system.store), "a") == ["a"]
    assert seen.log == [0, 17]


@pytest.mark.parametrize(
    ("error", "raised", "text", "starts"),
    [
        (OSError("down"), StepFailed, "failed 3 times, most recently with OSError: down", 3),
        (Rejected("no"), Rejected, "no", 1),
        (None, StepFailed, "timeout_s=60", 3),
    ],
)
async def test_errors_end_a_step_as_on_a_node(actor_system, error, raised, text, starts):
    async def failing(name):
        seen.starts.append(name)
        await asyncio.sleep(0 if error else 100)
        raise error

    system = await actor_system()
    async with Worker(system, {NAME: 1}):
        with faked(pl_limited, by=failing), pytest.raises(raised, match=text):
            await system.get(pl_three_attempts, "a")()
        assert (len(seen.starts), await tickets(system)) == (starts, (0, 0))


@pytest.mark.parametrize("earlier", [0, 40], ids=["replayed", "cached"])
async def test_a_retry_keeps_its_turn_and_its_count_while_the_run_is_passivated(actor_system, earlier):
    async def failing(name):
        seen.starts.append(name)
        raise OSError

    system = await actor_system(settings=ON_WORKERS)
    await system.get(pl_three_attempts, "a0").start(earlier)
    await asyncio.sleep(1)
    await queue(system, "a1", "a2", "a3", "a4", seconds=20)
    with faked(pl_limited, by=failing):
        async with Worker(system, {NAME: 1}):
            await results(system, "a4")
    assert seen.starts == ["a0", "a1", "a0", "a2", "a0", "a3", "a4"]


@pytest.mark.verifies("P25")
async def test_a_compensation_follows_the_stop_of_the_attempt(actor_system):
    system = await actor_system()
    async with Worker(system, {NAME: 2}):
        await (run := system.get(pl_saga, "a")).start()
        await asyncio.sleep(1)
        await run.cancel()
        with pytest.raises(RunCancelled):
            await run.result()
        assert (seen.log, await tickets(system)) == (["a stopped", "undone"], (0, 0))


@pytest.mark.parametrize("action", ["cancel", "terminate"])
@pytest.mark.parametrize("after_s", [1, 30])
async def test_a_run_that_ends_gives_up_its_ticket(actor_system, action, after_s):
    system = await actor_system()
    async with Worker(system, {NAME: 1}):
        await queue(system, "a", "b", seconds=100)
        await asyncio.sleep(after_s)
        await getattr(system.get(pl_one, "b"), action)()
        assert await tickets(system) == (1, 0)
        await getattr(system.get(pl_one, "a"), action)()
        await asyncio.sleep(2)
        assert (seen.starts, seen.log, await tickets(system)) == (["a"], ["a stopped"], (0, 0))


async def test_a_held_run_frees_its_slot_and_collects_its_result_later(actor_system):
    system, seen.is_broken = await actor_system(), True
    async with Worker(system, {NAME: 1}):
        await (run := system.get(pl_breaks, "a")).start()
        assert await system.get(pl_one, "b")(100) == "B"
        assert (await run.status()).phase == "held"
        seen.is_broken = False
        await system.get(pl_breaks.runs, "a").resume()
        assert await run.result() == "A"
    assert seen.starts == ["a", "b"]


async def test_a_step_that_has_held_its_run_starts_again_after_a_retry(actor_system):
    async def holding(name, seconds):
        raise HoldRun("the key has expired")

    system = await actor_system()
    async with Worker(system, {NAME: 1}):
        with faked(pl_work, by=holding):
            await queue(system, "a")
            assert await tickets(system) == (0, 0)
        assert "HoldRun: the key has expired" in (await system.get(pl_one, "a").status()).why
        await system.get(pl_one.runs, "a").resume()
        assert await results(system, "a") == ["A"]


async def test_a_stopping_worker_finishes_short_steps_and_hands_long_ones_on_without_counting(actor_system):
    async def counting(name):
        seen.log.append(last_progress(0))
        for done in range(last_progress(0), 50):
            await asyncio.sleep(1)
            progress(done + 1)
        return name

    system = await actor_system(settings=ON_WORKERS)
    await (run := system.get(pl_three_attempts, "long")).start()
    await queue(system, "short", seconds=5)
    with faked(pl_limited, by=counting):
        for _ in range(5):
            async with Worker(system, {NAME: 2}, grace_s=10):
                await asyncio.sleep(0.5)
    assert (seen.starts, seen.log) == (["short"], [0, 10, 20, 30, 40])
    assert await run.result() == "long"


async def test_adding_and_removing_the_pool_holds_no_run(actor_system, monkeypatch):
    system = await actor_system()
    await queue(system, "a", seconds=100)
    await system.stop()
    system = await actor_system(journal=system.store, settings=ON_WORKERS)
    await asyncio.sleep(60)
    assert await tickets(system) == (0, 1)
    await system.stop()
    monkeypatch.setattr(pl_work, "on", None)
    monkeypatch.delitem(POOLS, NAME)
    system = await actor_system(journal=system.store, settings=ON_WORKERS)
    assert (await results(system, "a"), await tickets(system)) == (["A"], (0, 0))


async def test_queued_steps_become_local_when_the_setting_changes(actor_system):
    system = await actor_system(settings=ON_WORKERS)
    await queue(system, "a")
    await system.stop()
    system = await actor_system(
        journal=system.store, settings=replace(ALONE, workflows=WorkflowSettings(pools="local"))
    )
    assert await results(system, "a") == ["A"]


async def test_a_full_pool_takes_further_steps_later(actor_system, monkeypatch):
    monkeypatch.setattr(limits, "SIZE_MAX", 2)
    system = await actor_system(settings=ON_WORKERS)
    await queue(system, "a", "b", "c")
    assert (await tickets(system), system.runner.under_way) == ((0, 2), 0)
    assert "the queue is full" in (await system.get(pl_one, "c").status()).waiting_for[0]
    async with Worker(system, {NAME: 1}):
        assert await results(system, "a", "b", "c") == ["A", "B", "C"]


@pytest.mark.parametrize("catches", [True, False])
async def test_a_busy_channel_is_an_error_of_the_step(actor_system, catches):
    async def talking(name, seconds):
        seen.starts.append(name)
        publish(name)
        await asyncio.sleep(1 if name == "f0" else 0.7)
        if catches:
            with suppress(RuntimeError):
                publish(name)
        return name

    system = await actor_system()
    with faked(pl_work, by=talking):
        async with Worker(system, {NAME: 2}):
            await (run := system.get(pl_fan, "a"))(2)
    assert [part.value async for part in run.parts()] == (["f0", "f0"] if catches else ["f0", "f1"])
    assert len(seen.starts) == (2 if catches else 4)


@pytest.mark.thorough
async def test_checkpoints_keep_a_backlog_and_let_the_history_go(actor_system):
    system = await actor_system()
    async with Worker(system, {NAME: 50}):
        assert await system.get(pl_fan, "a")(1_200) == 1_200
    assert seen.starts == [f"f{n}" for n in range(1_200)]
    assert (await state_of(system)).unloaded_at > 1_200
    assert await tickets(system) == (0, 0)


async def test_a_passivated_run_is_freed_without_the_garbage_collector(actor_system):
    system = await actor_system()
    async with Worker(system, {NAME: 1}, grace_s=0):
        await queue(system, "a", "b", seconds=100)
        steps = weakref.ref(system.runner.live_run("pl_one/b")._steps)
        gc.disable()
        try:
            await asyncio.sleep(10)
            assert steps() is None
        finally:
            gc.enable()


def test_bad_declarations_and_options_are_errors():
    def pl_work() -> None: ...

    with pytest.raises(ConfigurationError, match="name of a pool"):
        Workers("")
    with pytest.raises(ConfigurationError, match="takes rules"):
        Workers(NAME, each_key=2)
    with pytest.raises(DeclarationError, match="Pass a pool"):
        step(on=NAME)(pl_work)
    with pytest.raises(DeclarationError, match="already has a step named 'pl_work'"):
        step(on=pool)(pl_work)
    with pytest.raises(TypeError, match="key of step 'pl_undo' must be a str"):
        pl_undo.options(key=7)
    with pytest.raises(ConfigurationError, match="pools is 'remote'"):
        WorkflowSettings(pools="remote")
