"""Schedules, limits and debouncing remove their old records."""

import asyncio
from collections import Counter
from datetime import datetime, timedelta

import pytest

from actorkit import ActorSystem, Cron, Debounce, Rule, Run, Schedule, workflow
from actorkit.limits import entity as limit_entity
from actorkit.limits.entity import LimitEntity
from actorkit.limits.listing import read_limit
from actorkit.workflow.storage.stored_state import stored_state
from tests.limits.kit import NAME, counts, declare, fresh_usage, gpu, lim_use  # noqa: F401
from tests.sharding.retention.conftest import journal  # noqa: F401
from tests.sharding.retention.kit import MovableClock, faults_of
from tests.workflow.kit import restarted

pytestmark = pytest.mark.thorough

DAY = 86_400


@workflow(keep=timedelta(days=1))
async def steady_sync(run: Run, key: str) -> None:
    async with gpu(run, key=key):
        await lim_use(key, 5)


sync_later = Debounce(steady_sync, quiet=timedelta(seconds=5))
never_quiet = Debounce(steady_sync, quiet=timedelta(days=1))


@workflow(keep=timedelta(days=1))
async def steady_tick(run: Run, tick: datetime) -> None:
    for n in range(2):
        await sync_later(run, f"{tick:%d %H} {n}", f"{tick:%d %H} {n}")
    await never_quiet(run, "hot", "hot")


async def records(store):
    found = Counter()
    for shard in range(store.shards):
        found.update(record.stream.partition("/")[0] for record in await store.read_log(shard, after=0, limit=100_000))
    return found


@pytest.mark.slow
@pytest.mark.heavy
async def test_steady_work_reaches_a_steady_size(actor_system, monkeypatch):
    monkeypatch.setattr(limit_entity, "_CHECKPOINT_EVENTS", 100)
    monkeypatch.setattr("actorkit.persistence.housekeeping._CHECKPOINT_EVENTS", 24)
    declare(Rule(at_once=1), Rule(per_second=1))
    system = await actor_system(schedules={"steady": Cron("0 */3 * * *").runs(steady_tick)})
    await asyncio.sleep(10 * DAY)
    before = await records(system.store)
    await asyncio.sleep(10 * DAY)
    after = await records(system.store)
    assert {"actorkit.schedule", "actorkit.limit", "actorkit.debounce", "steady_sync"} <= before.keys()
    assert all(after[type] <= before[type] + (110 if type == "actorkit.limit" else 30) for type in after), (
        before,
        after,
    )
    assert len((await stored_state(system.store, LimitEntity, f"actorkit.limit/{NAME}")).keys) <= 2


async def test_removed_schedules_and_quiet_keys_leave_nothing_and_a_paused_schedule_stays(actor_system):
    system = await actor_system()
    for id in ("removed", "paused"):
        await system.get(Schedule, id).set(Cron("@daily").runs(steady_tick))
        await system.get(Schedule, id).pause()
    await system.get(Schedule, "removed").set(None)
    await sync_later(system, "key", "key")
    system = await restarted(actor_system, system)
    await asyncio.sleep(9 * DAY)
    assert await system.store.streams("actorkit.debounce", after="", limit=9) == []
    assert await system.store.streams("actorkit.schedule", after="", limit=9) == ["actorkit.schedule/paused"]
    await system.get(Schedule, "paused").resume()
    await system.get(Schedule, "removed").set(Cron("@daily").runs(steady_tick))
    await asyncio.sleep(DAY)
    assert [(await system.get(Schedule, id).status()).started for id in ("paused", "removed")] == [1, 1]


@workflow
async def steady_waiter(run: Run, key: str) -> None:
    async with gpu(run, key=key):
        await run.wait(bool)


@workflow
async def steady_churn(run: Run, rounds: int) -> None:
    for _ in range(rounds):
        async with gpu(run, key="churn"):
            pass


@pytest.mark.heavy_cases("postgresql")
async def test_holders_and_waiters_outlast_the_removal_of_their_records(journal, monkeypatch):  # noqa: F811
    async def until_counts_are(*expected):
        async with asyncio.timeout(60):
            while await read_limit(journal, NAME) is None or await counts(system) != expected:
                await asyncio.sleep(0.02)

    monkeypatch.setattr(limit_entity, "_CHECKPOINT_EVENTS", 10)
    monkeypatch.setattr(limit_entity, "_LOADED_AT_ONCE", 2)
    declare(None, Rule(at_once=1))
    clock = MovableClock()
    async with ActorSystem(journal, shards=2, clock=clock) as system:
        for n in range(4):
            await system.get(steady_waiter, str(n)).start("a")
            await until_counts_are(1, n)
        await system.get(steady_churn, "c")(30)
        clock.skip(days=2)
        await system.retention.sweep()
        (first,) = await journal.read_stream(f"actorkit.limit/{NAME}", after=0, limit=1)
        assert first.type == "actorkit.Checkpoint"
    async with ActorSystem(journal, clock=clock) as system:
        for n in range(4):
            await until_counts_are(1, 3 - n)
            assert (await read_limit(journal, NAME)).holders[0].run == f"steady_waiter/{n}"
            await system.get(steady_waiter, str(n)).signal(True)
            await system.get(steady_waiter, str(n)).result()
        assert await faults_of(journal) == []
