"""Steady work on a pool keeps its stream and its structures in memory bounded."""

import asyncio
from collections.abc import Collection

import pytest
from msgspec.structs import replace

from actorkit import Rule, Run, Worker, Workers, step, workflow
from actorkit._base.ids import PersistenceId
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.systems import ALONE
from actorkit.workers import entity
from actorkit.workers.monitor import monitor_of

pytestmark = pytest.mark.slow

NAME = "steady-pool"
STREAM = f"actorkit.pool/{NAME}"


@step(on=Workers(NAME, each_key=Rule(per_second=1)))
async def steady_pooled() -> None:
    await asyncio.sleep(0.1)


@workflow
async def steady_batch(run: Run) -> None:
    await asyncio.gather(*(steady_pooled.options(key=f"{run.id} {n // 2}")() for n in range(20)))


def sizes(*objects):
    values = {(type(each).__name__, name): getattr(each, name, None) for each in objects for name in dir(each)}
    return {key: len(value) for key, value in values.items() if isinstance(value, Collection) and "__" not in key[1]}


async def test_steady_work_reaches_a_steady_size(actor_system, monkeypatch):
    monkeypatch.setattr(entity, "_CHECKPOINT_EVENTS", 100)
    # With the default interval of polls, as in production, reminders follow each jump of the clock within 10 s.
    system = await actor_system(settings=replace(ALONE, sharding=ShardingSettings()))
    measured = []
    links = system.runner.services.workers
    async with Worker(system, {NAME: 2}) as lasting:
        for n in range(20):
            async with Worker(system, {NAME: 2}):
                await system.get(steady_batch, str(n))()
            await asyncio.sleep(12)
            pool = links.region.memory.here[PersistenceId.parse(STREAM)].actor
            placements = lasting._services[0]._placements
            measured.append(sizes(links, monitor_of(links, NAME), pool.state, pool._index, placements))
            actor_system.clock.jump(2 * 86_400)
            await system.retention.sweep()
            records = await system.store.read_stream(STREAM, after=0, limit=10_000)
            assert len(records) < 400
    assert records[-1].sequence > 1_200
    assert measured[-1] == measured[2]
