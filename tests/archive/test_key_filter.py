"""A key filter is loaded from the database and the archive's index."""

import asyncio
import math
import time

import pytest

from actorkit import ActorSystem, SystemSettings
from actorkit.journal.engine.checks import INT64_MAX
from actorkit.persistence.settings import PersistenceSettings
from tests.archive.kit import SHARDS, ArchiveJar, archive_until, in_database, opened
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.compiled]


async def fill(system, numbers):
    jar = system.get(ArchiveJar, "a")
    return await asyncio.gather(*(jar.fill.options(idempotency_key=f"k{n}", deadline_s=60)(1) for n in numbers))


@pytest.mark.verifies("P3")
async def test_new_keys_need_no_read_and_archived_ones_are_found(url, cold, small_segments, monkeypatch):
    monkeypatch.setattr("actorkit.persistence.handling.key_reads._PAGE_KEYS", 1)
    monkeypatch.setattr("actorkit.persistence.handling.key_reads._BUSY_KEYS", 32)
    async with ActorSystem(url, shards=SHARDS) as system:
        await fill(system, range(40))
    async with opened(url) as store:
        await archive_until(store, cold, time.time_ns() // 1_000 + 1_000_000)
        assert len(await in_database(store)) == 1
    never_expire = SystemSettings(persistence=PersistenceSettings(keys_window_s=math.inf))
    async with ActorSystem(url, settings=never_expire) as system:
        await fill(system, range(40, 140))
        [entity] = system.region.memory.here.values()
        key_filter = entity.gate.keys.filter
        await until(lambda: key_filter.since_us < INT64_MAX)
        looked_up = key_filter.looked_up
        await fill(system, range(140, 200))
        assert key_filter.looked_up == looked_up
        assert await fill(system, [7]) == [8]
        assert await fill(system, range(200)) == list(range(1, 201))
