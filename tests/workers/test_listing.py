"""``read_pool``, and the timeline of a pooled step, on virtual time."""

import asyncio

from msgspec.structs import replace

from actorkit import Worker, Workers, progress, step
from actorkit._node.admin.run_timeline import read_run
from actorkit._util import slices
from actorkit.testing.systems import ALONE
from actorkit.workers.entity import PoolEntity
from actorkit.workers.inline_slots import InlineSlots
from actorkit.workers.listing import PoolKey, list_pools, read_pool
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.stored_state import stored_state

NAME = "listed-pool"
ON_WORKERS = replace(ALONE, workflows=WorkflowSettings(pools="workers"))
pool = Workers(NAME)


@step(on=pool, timeout_s=600)
async def listed_old() -> None:
    progress(0)
    await asyncio.sleep(20)


@step(on=pool)
async def listed_new() -> None:
    pass


async def test_a_pool_lists_its_workers_queue_keys_and_unserved_steps(actor_system, monkeypatch):
    async def open_old_release(_):
        return ["listed_old"]

    monkeypatch.setattr(InlineSlots, "open", open_old_release)
    monkeypatch.setattr(slices, "_ITEMS_PER_TURN", 2)
    system = await actor_system(settings=ON_WORKERS)
    assert await read_pool(system.store, NAME) is None
    async with Worker(system, {NAME: 1}, grace_s=0):
        for id, priority in {"a1": 0, "b1": 0, "c1": 0, "c2": 0, "c3": 5}.items():
            await system.get(listed_old.options(key=id[0], priority=priority), id).start()
            await asyncio.sleep(1)
        await system.get(listed_new.options(key="d"), "d1").start()
        await asyncio.sleep(10)
        (status,) = [each async for each in list_pools(system.store, limit=2)]
        (worker,), (running,), (unserved,) = status.workers, status.running_steps, status.unserved
        assert (status.slots, status.running, status.waiting) == (1, 1, 5)
        assert (worker.id, worker.running, worker.steps) == (running.worker, 1, ("listed_old",))
        assert [(each.run[-2:], each.priority) for each in status.queue] == [("c3", 5), ("b1", 0)]
        assert status.waiting_since == status.queue[1].since
        assert status.keys == [PoolKey("c", 0, 3), PoolKey("a", 1, 0)]
        assert (unserved.step, unserved.waiting) == ("listed_new", 1)
        assert unserved.why == (await system.get(listed_new, "d1").status()).why
        of_key = await read_pool(system.store, NAME, key="c", limit=0)
        assert (of_key.running, of_key.waiting, of_key.queue, of_key.unserved) == (0, 3, [], [])
    status = await read_pool(system.store, NAME)
    assert (status.workers, [each.step for each in status.unserved]) == ([], ["listed_new", "listed_old"])


async def test_the_timeline_separates_the_queue_a_lost_worker_and_the_last_attempt(actor_system):
    system, run = await actor_system(settings=ON_WORKERS), f"{listed_old.job.name}/t"
    await system.get(listed_old, "t").start()
    await asyncio.sleep(10)
    async with Worker(system, {NAME: 2}):
        await asyncio.sleep(12)
        assert list((await read_run(system.store, run)).progress.values()) == [b"\0"]
        ((id, placement),) = (await stored_state(system.store, PoolEntity, f"actorkit.pool/{NAME}")).placed.items()
        await system.runner.services.workers.call(NAME, "lose", id, placement.token)
        await asyncio.sleep(30)
    timeline = await read_run(system.store, run)
    _, wait, lost, done, _ = timeline.entries
    assert NAME in wait.title
    assert "worker" in lost.note
    assert [round(each.took.total_seconds()) for each in (wait, done)] == [10, 20]
    assert timeline.progress == {}
