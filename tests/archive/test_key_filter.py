"""A key filter is loaded from the database and the archive's index."""

import asyncio
import math
import time

import pytest

from actorkit import ActorSystem, SystemSettings
from actorkit.journal.engine.checks import INT64_MAX
from actorkit.persistence.settings import PersistenceSettings
from tests.archive.kit import SHARDS, ArchiveJar, archive_until, in_database, opened
from tests.persistence.kit import sent
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def fill(system, numbers):
    jar = system.get(ArchiveJar, "a")
    return await asyncio.gather(*(jar.fill.options(idempotency_key=f"k{n}", deadline_s=60)(1) for n in numbers))


@pytest.mark.verifies("P3")
async def test_new_keys_need_no_read_and_archived_ones_are_found(url, cold, small_segments, monkeypatch):
    monkeypatch.setattr("actorkit.persistence.handling.key_reads._PAGE_KEYS", 32)
    monkeypatch.setattr("actorkit.persistence.handling.key_reads._SLICE_KEYS", 32)
    async with ActorSystem(url, shards=SHARDS) as system:
        await fill(system, range(40))
    async with opened(url) as store:
        await archive_until(store, cold, time.time_ns() // 1_000 + 1_000_000)
        assert len(await in_database(store)) == 1
    never_expire = SystemSettings(persistence=PersistenceSettings(keys_window_s=math.inf))
    async with ActorSystem(url, settings=never_expire) as system:
        await fill(system, range(40, 90))
        await fill(system, range(90, 140))
        [entity] = system.region.memory.here.values()
        key_filter = entity.gate.keys.filter
        await until(lambda: key_filter.since_us < INT64_MAX)
        looked_up = key_filter.looked_up
        await fill(system, range(140, 200))
        assert key_filter.looked_up == looked_up
        assert await fill(system, [7]) == [8]
        assert await fill(system, range(200)) == list(range(1, 201))


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("others", [0, 20], ids=["looked up", "filtered"])
async def test_after_the_window_a_key_counts_until_it_is_archived(url, cold, small_segments, others):
    async with ActorSystem(url, shards=SHARDS) as system:
        await fill(system, range(40))
    async with opened(url) as store:
        await archive_until(store, cold, time.time_ns() // 1_000 + 1_000_000)
    clock = MovableClock()
    clock.skip(minutes=1)
    async with ActorSystem(url, clock=clock) as system:
        assert await fill(system, [40, 41, 7]) == [41, 42, 8]
    clock.skip(minutes=9)
    short = SystemSettings(persistence=PersistenceSettings(keys_window_s=60))
    async with ActorSystem(url, clock=clock, settings=short) as system:
        await fill(system, range(100, 100 + others))
        if others:
            [entity] = system.region.memory.here.values()
            await until(lambda: entity.gate.keys.filter.since_us < INT64_MAX)
            assert entity.gate.keys.filter.lacks("k7")
        assert await fill(system, [40]) == [41]
        assert await fill(system, [7]) == [43 + others]
        # The call of a workflow's step has no window.
        call = system.get(ArchiveJar, "a").fill.options(idempotency_key="k8")(1)
        shard = system.region.shard_of(str(call.pid))
        call.fence = shard.number, shard.tenure
        assert await sent(system, call, attempt=2) == 9
