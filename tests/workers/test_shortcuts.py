"""A finished run returns its ticket without a message, and a queued one wakes without reading its history."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import HoldRun, Rule, Run, Worker, Workers, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.errors import RunCancelled, RunTerminated
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.workers.listing import read_pool
from actorkit.workflow.attempt.pools import Place
from actorkit.workflow.per_node.worker_links import WorkerLinks
from actorkit.workflow.runner import coordinator
from actorkit.workflow.storage.stored_state import stored_state
from tests.workflow.kit import effects, no_effects, settings  # noqa: F401

pytestmark = pytest.mark.thorough


pool = Workers("shortcut-pool", total=Rule(at_once=1))
REPAIR_S = 8
broken = set()


@step(on=pool, keep=timedelta(seconds=1))
async def short_work(name: str, seconds: float = 0) -> str:
    effects.append(name)
    await asyncio.sleep(seconds)
    return name


@step
async def short_local() -> str:
    effects.append("local")
    await asyncio.sleep(10)
    return "local"


@workflow(keep=timedelta(seconds=1))
async def short_run(run: Run, seconds: float = 0) -> str:
    if "start" in broken:
        raise HoldRun("broken")
    result = await (short_local() if "moved" in broken else short_work(run.id, seconds))
    if "end" in broken:
        raise HoldRun("broken")
    return result


@pytest.fixture(autouse=True)
def mended():
    broken.clear()


@pytest.fixture
def lost_returns(monkeypatch):
    monkeypatch.setattr(WorkerLinks, "return_tickets", lambda *_: None)


async def start_node(actor_system):
    return await actor_system(settings=settings(pools="workers"))


async def running(system):
    return (await read_pool(system.store, pool.name)).running


async def stored_phase(system, id):
    return (await stored_state(system.store, short_run.runs, f"short_run/{id}")).phase


async def assert_repaired(system):
    """The pool's only permit goes to another job, and is free afterwards."""
    async with asyncio.timeout(REPAIR_S):
        assert await system.get(short_work, "next")("next") == "next"
    await asyncio.sleep(REPAIR_S)
    assert await running(system) == 0


# ------------------------------------------------------------------------------------------------------------- returns


async def test_a_finished_job_frees_its_slot_at_once(actor_system):
    system = await start_node(actor_system)
    async with Worker(system, {pool.name: 1}):
        await system.get(short_work, "a")("a")
        await asyncio.sleep(0.01)
        assert await running(system) == 0


@pytest.mark.parametrize("seconds", [0, 1.3, 20])
async def test_a_lost_return_is_repaired(actor_system, lost_returns, seconds):
    system = await start_node(actor_system)
    async with Worker(system, {pool.name: 1}):
        await system.get(short_run, "a")(seconds)
        await asyncio.sleep(0.01)
        assert await running(system) == 1
        await assert_repaired(system)
    assert effects == ["a", "next"]


@pytest.mark.parametrize("starts_again", [False, True])
async def test_a_lost_return_is_repaired_after_retention_has_deleted_the_run(actor_system, lost_returns, starts_again):
    system = await start_node(actor_system)
    run = system.get(short_run, "a")
    async with Worker(system, {pool.name: 1}):
        await run(1.5)
        await asyncio.sleep(1.5)
        await system.retention.sweep()
        assert (await run.status()).phase == ""
        assert await running(system) == 1
        if starts_again:
            broken.add("start")
            await run.start(1.5)
        await assert_repaired(system)
        assert (await run.status()).phase == ("held" if starts_again else "")
    assert effects == ["a", "next"]


@pytest.mark.parametrize("phase", ["held", "paused", "paused workflow", "done"])
async def test_a_lost_return_is_repaired_after_the_run_was_replaced(actor_system, lost_returns, phase):
    system = await start_node(actor_system)
    run = system.get(short_run, "a")
    async with Worker(system, {pool.name: 1}):
        await run(0.1)
        if phase == "held":
            broken.add("start")
        if phase == "paused workflow":
            await system.pause(short_run)
        await run.replace(0.1)
        if phase == "paused":
            await run.pause()
        if phase == "done":
            assert await run.result() == "a"
            await asyncio.sleep(REPAIR_S)
        await assert_repaired(system)
        if phase in ("held", "paused"):
            assert (await run.status()).phase == phase
    assert effects == ["a", *["a"] * (phase == "done"), "next"]


async def test_a_restarted_run_that_is_held_keeps_its_own_attempt(actor_system):
    system = await start_node(actor_system)
    run = system.get(short_run, "a")
    async with Worker(system, {pool.name: 1}):
        await run()
        await run.replace(30)
        await asyncio.sleep(2)
        broken.add("start")
        system.runner.live_run("short_run/a").start_over()
        await asyncio.sleep(40)
        assert (await run.status()).phase == "held"
        broken.clear()
        await system.get(short_run.runs, "a").resume()
        assert await run.result() == "a"
    assert effects == ["a", "a"]


async def test_a_restarted_run_that_is_held_allows_for_the_clock_of_its_earlier_owner(actor_system):
    system = await start_node(actor_system)
    run, memory = system.get(short_run, "a"), system.region.memory
    async with Worker(system, {pool.name: 1}):
        await run()
    broken.add("start")
    await run.replace()
    await asyncio.sleep(1)
    memory.remove(memory.here[PersistenceId("short_run", "a")])
    entity = system.get(short_run.runs, "a")
    assert await entity.placed(1, Place("placed", token=1, age_us=30_000_000))
    assert not await entity.placed(1, Place("placed", token=1, age_us=90_000_000))


async def test_a_stopping_node_returns_the_tickets_of_its_last_commit(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(journal=journal, settings=settings(pools="workers"))
    worker = Worker(system, {pool.name: 1})
    journal.on_append = lambda batch: BatchFault.HANG if any(map(ends_a_run, batch)) else None
    await worker.__aenter__()
    await system.get(short_run, "a").start()
    await asyncio.sleep(0.1)
    assert journal.hung == 1
    stopping = asyncio.create_task(system.stop())
    await asyncio.sleep(0.5)
    await journal.release_hung()
    await stopping
    await worker.__aexit__(None, None, None)
    assert "Released" in [event.type for batch in journal.batches for append in batch for event in append.events]


def ends_a_run(append):
    return any(event.type == "Ended" for event in append.events)


async def test_a_fork_runs_its_own_attempt_after_a_lost_return(actor_system, lost_returns):
    system = await start_node(actor_system)
    run = system.get(short_run, "a")
    async with Worker(system, {pool.name: 1}):
        await run()
        fork = await run.fork(id="b", step="short_work#1", force=True)
        async with asyncio.timeout(REPAIR_S):
            assert await fork.result() == "b"
        await assert_repaired(system)
    assert effects == ["a", "b", "next"]


async def test_a_run_that_goes_on_returns_its_ticket_by_message_so_a_rewind_finds_none(actor_system, lost_returns):
    system = await start_node(actor_system)
    run = system.get(short_run, "a")
    async with Worker(system, {pool.name: 1}):
        broken.add("end")
        await run.start()
        await asyncio.sleep(0.5)
        assert (await run.status()).phase == "held"
        assert await running(system) == 0
        broken.clear()
        await run.rewind("short_work#1", force=True)
        assert await run.result() == "a"
        await assert_repaired(system)
    assert effects == ["a", "a", "next"]


# ------------------------------------------------------------------------------------------------------------ wake-ups


async def start_queued(system):
    """Return a run that is stored as waiting for its first slot."""
    await system.get(short_run, "a").start(20)
    await asyncio.sleep(1)
    assert await stored_phase(system, "a") == "waiting"
    return system.get(short_run, "a")


async def test_a_woken_run_is_listed_as_running_when_its_step_starts(actor_system):
    system = await start_node(actor_system)
    queued = await start_queued(system)
    async with Worker(system, {pool.name: 1}):
        await asyncio.sleep(0.1)
        assert effects == ["a"]
        assert (await queued.status()).phase == "running"
        assert [each.id async for each in system.runs(short_run, phase="running")] == ["a"]
        assert await queued.result() == "a"


@pytest.mark.parametrize("is_moved", [False, True])
async def test_a_run_outlasts_the_loss_of_its_coordinator_after_a_wake_up(actor_system, is_moved):
    system = await start_node(actor_system)
    queued = await start_queued(system)
    if is_moved:
        broken.add("moved")
    async with Worker(system, {pool.name: 1}):
        # A step that has left the pool has lost its ticket by then.
        await asyncio.sleep(5 if is_moved else 0.1)
        assert await stored_phase(system, "a") == "running"
        system.runner.live_run("short_run/a").start_over()
        async with asyncio.timeout(21):
            assert await queued.result() == ("local" if is_moved else "a")
    assert effects == (["local", "local"] if is_moved else ["a"])


@pytest.mark.parametrize("action", ["cancel", "terminate"])
@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_run_that_has_just_woken_can_be_stopped(actor_system, action, is_lost):
    system = await start_node(actor_system)
    queued = await start_queued(system)
    async with Worker(system, {pool.name: 1}):
        await asyncio.sleep(0.1)
        if is_lost:
            system.runner.live_run("short_run/a").close()
        await getattr(queued, action)()
        with pytest.raises(RunCancelled if action == "cancel" else RunTerminated):
            await queued.result()
        await assert_repaired(system)
    assert effects == ["a", "next"]


async def test_a_woken_run_replays_its_beginning(actor_system, monkeypatch):
    """Otherwise its spans would be exported twice."""
    replays, original = [], coordinator.prepare

    def prepare(*args):
        replays.append(args[4]())
        return original(*args)

    monkeypatch.setattr(coordinator, "prepare", prepare)
    system = await start_node(actor_system)
    queued = await start_queued(system)
    async with Worker(system, {pool.name: 1}):
        await queued.result()
    assert replays == [False, True]


async def test_the_waiting_runs_of_one_commit_do_not_exceed_their_limit(actor_system):
    system = await actor_system(settings=settings(pools="workers", waiting_in_memory_max=3))
    await asyncio.gather(*(system.get(short_run, str(id)).start() for id in range(20)))
    await asyncio.sleep(0.5)
    assert sum(pid.type == "short_run" for pid in system.region.memory.here) == 3


async def test_a_job_with_large_arguments_wakes_from_the_journal(actor_system):
    system = await start_node(actor_system)
    job, name = system.get(short_work, "a"), "x" * 2_000
    await job.start(name)
    await asyncio.sleep(1)
    assert (await stored_state(system.store, short_work.job.runs, "job.short_work/a")).first_event is None
    async with Worker(system, {pool.name: 1}):
        assert await job.result() == name
