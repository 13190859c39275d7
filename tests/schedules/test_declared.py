"""Schedules that are declared in code, through releases."""

import asyncio

import pytest

from actorkit import ActorSystem, Cron, Schedule
from actorkit.errors import ConfigurationError
from actorkit.schedules import list_schedules
from tests.schedules.test_schedule import HOUR, _clean, after_midnight, log, sched_job, starts  # noqa: F401
from tests.workflow.kit import restarted


def hourly(label):
    return Cron("0 * * * *").runs(sched_job, label)


async def ids(system):
    return [each.id async for each in list_schedules(system.store)]


async def test_a_release_adds_changes_and_removes_schedules(actor_system):
    await after_midnight()
    system = await actor_system(schedules={"a": hourly("a1"), "b": hourly("b")})
    await asyncio.sleep(HOUR)
    system = await restarted(actor_system, system, schedules={"a": hourly("a2"), "c": hourly("c")})
    await asyncio.sleep(HOUR)
    assert sorted(log) == [("a1", "01:00"), ("a2", "02:00"), ("b", "01:00"), ("c", "02:00")]
    assert await ids(system) == ["declared:a", "declared:c"]


async def test_only_an_empty_dict_removes_the_declared_schedules(actor_system):
    system = await actor_system(schedules={"a": hourly("declared")})
    await system.get(Schedule, "a").set(hourly("at run time"))
    await asyncio.sleep(1)
    system = await restarted(actor_system, system)
    await asyncio.sleep(1)
    assert await ids(system) == ["a", "declared:a"]
    system = await restarted(actor_system, system, schedules={})
    await asyncio.sleep(1)
    assert await ids(system) == ["a"]


async def test_a_pause_outlasts_restarts_and_releases(actor_system):
    system = await actor_system(schedules={"a": hourly("a1")})
    await asyncio.sleep(1)
    await system.get(Schedule, "declared:a").pause()
    for label in ("a1", "a2"):
        system = await restarted(actor_system, system, schedules={"a": hourly(label)})
        await asyncio.sleep(2 * HOUR)
    assert log == []


async def test_a_tick_during_the_downtime_of_a_release_starts_once(actor_system):
    await after_midnight()
    system = await actor_system(schedules={"a": hourly("a1")})
    await asyncio.sleep(HOUR - 60)
    await restarted(actor_system, system, down_s=300, schedules={"a": Cron("30 * * * *").runs(sched_job, "a2")})
    await asyncio.sleep(HOUR)
    assert starts() == ["01:00", "01:30"]


@pytest.mark.parametrize("schedules", [{"": hourly("a")}, {"a\n": hourly("a")}, {"a": Cron("@daily")}, {1: hourly("")}])
def test_invalid_declarations_fail_at_once(schedules):
    with pytest.raises(ConfigurationError):
        ActorSystem(schedules=schedules)
