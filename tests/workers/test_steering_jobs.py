"""Terminating a run during its replay, and replacing a job with raw options."""

import asyncio
from datetime import timedelta

import pytest

from actorkit import Worker
from actorkit.workers.listing import read_pool
from actorkit.workflow.runner import coordinator
from tests.workers.locking import delayed, locked, push, serial
from tests.workflow.kit import effects, no_effects, settings  # noqa: F401

pytestmark = pytest.mark.thorough


async def test_a_node_that_started_before_the_first_pool_keeps_the_permit_of_a_terminated_run(
    actor_system, monkeypatch
):
    system = await actor_system()
    async with Worker(system, {serial.name: 2}):
        await asyncio.sleep(1)
        await system.get(locked, "a").start(1000, True)
        await asyncio.sleep(2)
        await system.get(locked, "b").start(100)
        with monkeypatch.context() as patch:
            patch.setattr(coordinator, "replay", delayed(coordinator.replay))
            system.runner.live_run("owned-locked/a").start_over()
            await asyncio.sleep(5)
            # As on such a node that has just taken the run over.
            patch.setattr(system.region.services.features, "_used", {})
            await system.get(locked, "a").terminate()
        await asyncio.sleep(35)
        assert effects == ["a", "a stopped", "b"]


async def test_a_run_that_is_terminated_during_its_replay_returns_its_permit_if_there_are_no_pools(
    actor_system, monkeypatch
):
    system = await actor_system()
    await system.get(locked, "a").start(1000)
    await asyncio.sleep(2)
    with monkeypatch.context() as patch:
        patch.setattr(coordinator, "replay", delayed(coordinator.replay))
        system.runner.live_run("owned-locked/a").start_over()
        await asyncio.sleep(5)
        await system.get(locked, "a").terminate()
    async with asyncio.timeout(5):
        await system.get(locked, "b")(0)
    assert effects[:3] == ["a", "a stopped", "b"]


@pytest.mark.parametrize("job", [push, push.job, push.delayed(timedelta())], ids=["step", "workflow", "delayed"])
@pytest.mark.parametrize(("options", "expected"), [({"job_priority": 0}, ("acme", 0)), ({"job_key": ""}, ("", 3))])
async def test_a_keyword_of_replace_may_reset_an_option(actor_system, job, options, expected):
    system = await actor_system(settings=settings(pools="workers"))
    await system.get(push.options(key="acme", priority=3), "j").start("first")
    await system.get(push, "j").terminate()
    await system.get(job, "j").replace("second", **options)
    await asyncio.sleep(1)
    assert [(each.key, each.priority) for each in (await read_pool(system.store, serial.name)).queue] == [expected]
