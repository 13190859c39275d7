"""Pauses, limits and pools while a partition is out, on virtual time."""

import asyncio

import pytest
from msgspec.structs import replace

from actorkit import Limit, Rule, Run, Worker, Workers, step, workflow
from actorkit._base.ids import shard_of
from actorkit.limits.listing import read_limit
from actorkit.testing.systems import ALONE
from actorkit.workflow.per_node.pause_copy import PauseCopy
from actorkit.workflow.storage.pause_list import PAUSE_LIST
from tests.partitions.operated import journal_of
from tests.partitions.outages import begun, ids_in, outage, promptly
from tests.support.tiers import slow
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


faults = pytest.mark.parametrize("fault", ["down", slow("frozen")])

SHARDS = 12
PARTITIONS = next(count for count in (2, 3, 4) if shard_of(str(PAUSE_LIST), SHARDS) % count)
DEAD = shard_of(str(PAUSE_LIST), SHARDS) % PARTITIONS
"""The partition of the list of paused workflows."""
DONE: list[str] = []


def ids(partition, number, type):
    return ids_in(partition, number, type, of=PARTITIONS, shards=SHARDS)


LIMIT = Limit(*ids(0, 1, "actorkit.limit"), total=Rule(at_once=1))
POOL = Workers(*ids(0, 1, "actorkit.pool"))


@step
async def stopped_note(name: str) -> None:
    DONE.append(name)


@step(on=POOL)
async def stopped_pooled_note(name: str) -> None:
    DONE.append(name)


@workflow(name="stopped.plain")
async def plain(run: Run) -> None:
    await stopped_note("plain")


@workflow(name="stopped.limited")
async def limited(run: Run, hold_s: float = 0) -> None:
    async with LIMIT(run):
        await stopped_note(run.id)
        await asyncio.sleep(hold_s)


@workflow(name="stopped.pooled")
async def pooled(run: Run) -> None:
    await stopped_pooled_note(run.id)


@pytest.fixture
def start(actor_system):
    """Starts a node on one journal. Returns the node and the database of the list."""
    store, databases = journal_of(PARTITIONS)
    settings = replace(ALONE, workflows=replace(ALONE.workflows, pools="workers"))
    DONE.clear()

    async def start():
        system = await actor_system(journal=store, shards=SHARDS, settings=settings)
        await system.served()
        await asyncio.sleep(1)
        return system, databases[DEAD]

    return start


def runs(system, declared, partition, number):
    return [system.get(declared, id) for id in ids(partition, number, declared.name)]


@faults
async def test_only_paused_workflows_wait_after_restarts_without_the_list(start, fault):
    system, database = await start()
    await system.pause(limited)
    await system.pause(plain)
    await system.resume(limited)
    await system.stop()
    with outage(database, fault):
        for number in (1, 2):
            system, _ = await start()
            await runs(system, plain, 0, number)[-1].start()
            async with asyncio.timeout(10):
                await runs(system, limited, 0, number)[-1]()
            await asyncio.sleep(10)
            await system.stop()
    assert ids(0, 2, limited.name) == DONE
    system, _ = await start()
    await system.resume(plain)
    assert await begun(run.result() for run in runs(system, plain, 0, 2)) == [None] * 2


async def test_runs_need_no_list_if_only_a_run_was_paused(start):
    system, database = await start()
    (paused,) = runs(system, limited, 0, 1)
    await paused.start(60)
    await paused.pause()
    await system.stop()
    with outage(database, "down"):
        system, _ = await start()
        await promptly(runs(system, plain, 0, 1)[0]())


async def test_the_copy_is_not_used_after_a_release_that_does_not_update_it(start, monkeypatch):
    system, database = await start()
    await system.stop()
    with monkeypatch.context() as patch:
        patch.setattr(PauseCopy, "lacks", lambda *_: False)
        system, _ = await start()
        await system.pause(plain)
        await system.stop()
    with outage(database, "down"):
        system, _ = await start()
        await runs(system, plain, 0, 1)[0].start()
        await asyncio.sleep(30)
    assert DONE == []


async def test_a_pause_returns_only_once_home_has_the_copy(start, monkeypatch):
    async def save_late(copy, names):
        await asyncio.sleep(5)
        await save(copy, names)

    system, database = await start()
    save = PauseCopy.save
    with monkeypatch.context() as patch:
        patch.setattr(PauseCopy, "save", save_late)
        await system.pause(plain)
        await system.stop()
    with outage(database, "down"):
        system, _ = await start()
        assert list(system.runner.pauses.paused) == [plain.name]


@faults
async def test_a_limit_passes_over_the_runs_of_the_partition_which_keep_their_places(start, fault):
    system, database = await start()
    holder, live, blocker, last = runs(system, limited, 0, 4)
    dead = runs(system, limited, DEAD, 3)
    await holder.start(10)
    for run in (*dead, live):
        await asyncio.sleep(0.1)
        await run.start()
    await asyncio.sleep(1)
    with outage(database, fault):
        async with asyncio.timeout(11):
            await live.result()
        await blocker.start(10)
        await asyncio.sleep(1)
        await last.start()
    await last.result()
    assert [run.name.partition("/")[2] for run in (holder, live, blocker, *dead, last)] == DONE


@faults
async def test_an_idle_limit_grants_as_soon_as_the_partition_returns(start, fault):
    system, database = await start()
    (holder,), (dead,) = runs(system, limited, 0, 1), runs(system, limited, DEAD, 1)
    await holder.start(5)
    await asyncio.sleep(0.1)
    await dead.start()
    await asyncio.sleep(1)
    with outage(database, fault):
        await asyncio.sleep(101)
        assert not (await read_limit(system.store, LIMIT.name)).holders
    await until(lambda: not system.partition_problems)
    await asyncio.sleep(1)
    assert not (await read_limit(system.store, LIMIT.name)).waiters
    await dead.result()


async def test_a_waiter_names_the_holder_in_the_failed_partition(start):
    system, database = await start()
    (holder,), (waiter,) = runs(system, limited, DEAD, 1), runs(system, limited, 0, 1)
    await holder.start(5)
    await asyncio.sleep(1)
    with outage(database, "down"):
        await waiter.start()
        await asyncio.sleep(10)
        status = await waiter.status()
        assert f"{holder.name} lies in a partition" in str(status)
    await waiter.result()


@faults
async def test_the_runs_of_the_partition_keep_their_places_in_a_pool(start, fault):
    system, database = await start()
    dead = runs(system, pooled, DEAD, 5)[::-1]
    live, last = runs(system, pooled, 0, 2)
    for run in dead:
        await run.start()
        await asyncio.sleep(1)
    with outage(database, fault):
        await until(lambda: system.partition_problems)
        async with Worker(system, {POOL.name: 1}):
            await promptly(live())
        await last.start()
    await asyncio.sleep(5)
    async with Worker(system, {POOL.name: 1}):
        await begun(run.result() for run in (*dead, last))
    assert [run.name.partition("/")[2] for run in (live, *dead, last)] == DONE
