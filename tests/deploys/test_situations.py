"""Deploys that have lost a tick, doubled one or reset a rate in other job systems."""

import asyncio
from datetime import datetime

import pytest

from actorkit import Cron, Retry, Rule, Run, Worker, Workers, step, workflow
from tests.workflow.kit import effects, no_effects, restarted, settings, slow

pytestmark = pytest.mark.verifies("P8")

__all__ = ["no_effects"]


@workflow
async def deploy_report(run: Run, tick: datetime) -> None:
    await slow(f"{tick:%M}", 1)


@pytest.mark.thorough
@pytest.mark.parametrize("down_s", [0, 40])
@pytest.mark.parametrize("before_tick_s", [3, 0.01, 0, -0.01, -0.5])
async def test_a_tick_beside_a_restart_runs_once(actor_system, before_tick_s, down_s):
    schedules = {"report": Cron("* * * * *").runs(deploy_report)}
    system = await actor_system(schedules=schedules)
    now_s = system.runner.services.clock.wall_us() / 1e6
    await asyncio.sleep(120 - now_s % 60 - before_tick_s)
    await restarted(actor_system, system, down_s=down_s, schedules=schedules)
    await asyncio.sleep(90 - down_s)
    first = int(now_s // 60) + 1
    assert effects == [f"{minute % 60:02}" for minute in range(first, first + 3)]


@step(attempts=1, on=Workers("deploy-provider", total=Rule(per_second=5)))
async def deploy_call() -> None:
    effects.append(asyncio.get_running_loop().time())
    await asyncio.sleep(2)


@pytest.mark.thorough
@pytest.mark.parametrize("what", ["worker", "node and worker"])
async def test_the_rate_of_a_pool_holds_through_restarts_that_repeat_no_job(actor_system, what):
    options = {"settings": settings(pools="workers")}
    system = await actor_system(**options)
    for number in range(100):
        await system.get(deploy_call, str(number)).start()
    for _ in range(3):
        async with Worker(system, {"deploy-provider": 50}):
            await asyncio.sleep(3)
        if what != "worker":
            system = await restarted(actor_system, system, **options)
    async with Worker(system, {"deploy-provider": 50}):
        for number in range(100):
            await system.get(deploy_call, str(number)).result()
    assert len(effects) == 100
    assert max(sum(at <= each < at + 1 for each in effects) for at in effects) <= 6


@step(attempts=2, retry=Retry(first_s=30, jitter=0))
async def deploy_retried() -> None:
    effects.append(asyncio.get_running_loop().time())
    if len(effects) == 1:
        raise OSError("down")


async def test_a_train_of_deploys_neither_shortens_a_retry_delay_nor_uses_the_last_attempt(actor_system):
    system = await actor_system()
    await system.get(deploy_retried, "j").start()
    for _ in range(5):
        await asyncio.sleep(2)
        system = await restarted(actor_system, system)
    await system.get(deploy_retried, "j").result()
    assert effects[1] - effects[0] == pytest.approx(30, abs=1)
