"""Ended runs leave memory early, and answer as before. See https://github.com/temporalio/sdk-rust/issues/836"""

import asyncio

import pytest

from actorkit import ActorSystem, Event, Rejected, Run, SystemSettings, step, workflow
from actorkit.sharding.settings import ShardingSettings
from actorkit.workflow.runner import host
from tests.persistence.actors import Account
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


doubled = []


class Proceed(Event):
    pass


@step
async def double(number: int) -> int:
    doubled.append(number)
    return 2 * number


@workflow(name="ended-doubling")
async def doubling(run: Run, number: int) -> int:
    if number < 0:
        raise Rejected("negative")
    if number == 0:
        await run.wait(Proceed)
    return await double(number)


@workflow(name="ended-parent")
async def parent(run: Run) -> list[int]:
    return list(await asyncio.gather(*(run.get(doubling, f"child-{n}")(n) for n in range(1, 7))))


@pytest.fixture
async def system(monkeypatch):
    monkeypatch.setattr(host, "_ENDED_IN_MEMORY_MAX", 2)
    doubled.clear()
    async with ActorSystem("memory://", settings=SystemSettings(sharding=ShardingSettings(entities_max=10))) as system:
        yield system


async def finish_others(system):
    for n in range(20):
        await system.get(doubling, f"other-{n}")(1)
    return {pid.id for pid in system.region.memory.here if not pid.type.startswith("actorkit")}


async def test_ended_runs_push_neither_entities_nor_waiting_runs_out_of_memory(system):
    await system.get(Account, "account").put(1)
    await system.get(doubling, "waiting").start(0)
    await until(lambda: system.region.memory.here["ended-doubling", "waiting"].state.phase == "waiting")
    assert await finish_others(system) == {"account", "waiting", "other-18", "other-19"}


async def test_a_passivated_run_repeats_its_result_or_rejection_but_no_step(system):
    done, rejected = system.get(doubling, "done"), system.get(doubling, "rejected")
    await asyncio.gather(done(21), rejected(-1), return_exceptions=True)
    assert await finish_others(system) == {"other-18", "other-19"}
    assert (await done(21), await done.result(), doubled.count(21)) == (42, 42, 1)
    with pytest.raises(Rejected, match="negative"):
        await rejected.result()


async def test_a_run_that_was_replaced_after_its_end_goes_on(system):
    run = system.get(doubling, "replaced")
    await run(21)
    await run.replace(0)
    await finish_others(system)
    await run.signal(Proceed())
    assert await run.result() == 0


async def test_more_children_than_stay_in_memory_end_in_one_commit(system):
    assert await system.get(parent, "p")() == [2, 4, 6, 8, 10, 12]
    assert sorted(doubled) == [1, 2, 3, 4, 5, 6]
