"""Counts what a job costs in a short queue and in backlogs of two sizes, on virtual time."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from actorkit import Worker, Workers, step
from actorkit.testing import ActorSystems
from actorkit.testing.systems import ALONE
from actorkit.workers import entity
from actorkit.workers.listing import read_pool
from actorkit.workflow.settings import WorkflowSettings
from tests.costs.counting import counted_calls, counting_journal
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough

pool = Workers("counted-pool")
SLOTS = 10
JOBS = 5 * SLOTS
SETTINGS = replace(ALONE, workflows=tuned(WorkflowSettings, pools="workers", waiting_in_memory_max=SLOTS))
ENTER, LEAVE = (f"actorkit.workers.entity.PoolEntity.{name}" for name in ("enter", "leave"))


@step(on=pool)
async def counted_job() -> None:
    await asyncio.sleep(0.1)


def costs_of_jobs(backlog):
    """Return the calls and the journal's operations while ``JOBS`` jobs start and as many end, and the records."""
    systems, operations = ActorSystems(), Counter()

    async def enqueue(system, ids):
        await asyncio.gather(*(system.get(counted_job, str(id)).start() for id in ids))

    async def perform():
        journal = counting_journal(operations)
        system = await systems(journal=journal, settings=SETTINGS)
        for first in range(-backlog, 0, SLOTS):
            await enqueue(system, range(first, first + SLOTS))
        await asyncio.sleep(1)
        async with Worker(system, {pool.name: SLOTS}):
            await asyncio.sleep(0.05)
            operations.clear()
            with counted_calls() as calls:
                for first in range(0, JOBS, SLOTS):
                    await enqueue(system, range(first, first + SLOTS))
                    await asyncio.sleep(0.1001)
            counted = operations.copy()
            assert system.runner.under_way <= SLOTS
            assert len(system.region.memory.here) <= JOBS + 3 * SLOTS
            assert (await read_pool(journal, pool.name)).waiting == max(backlog - SLOTS, 0)
        done = [run async for run in system.runs(counted_job.job, phase="done")]
        records = await journal.read_stream(f"job.counted_job/{done[0].id}", after=0, limit=100)
        return calls, counted, [record.type for record in records]

    return systems.run(perform())


def test_the_jobs_of_one_commit_return_their_tickets_in_one_call():
    calls, _, records = costs_of_jobs(0)
    assert calls[ENTER] == JOBS
    assert calls[LEAVE] == JOBS // SLOTS
    assert records == ["Began", "Told", "Ended"]


def test_a_job_costs_the_same_in_a_backlog_of_any_size(monkeypatch):
    monkeypatch.setattr(entity, "_NEAR_MAX", SLOTS)
    small_calls, small_operations, _ = costs_of_jobs(70)
    calls, operations, records = costs_of_jobs(700)
    assert calls[ENTER] == JOBS
    assert calls[LEAVE] == JOBS // SLOTS
    assert records == ["Began", "Waits", "Waits", "Told", "Ended"]
    assert operations == small_operations
    assert calls.total() <= 1.02 * small_calls.total()
