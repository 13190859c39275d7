"""Schedules that are declared in code, through releases."""

import asyncio
from datetime import datetime

import pytest

from actorkit import ActorSystem, Cron, Run, Schedule, context, current_context, workflow
from actorkit.errors import ConfigurationError
from actorkit.schedules.listing import list_schedules
from tests.schedules.jobs import HOUR, _clean, after_midnight, log, sched_job  # noqa: F401
from tests.workflow.kit import restarted


def hourly(label):
    return Cron("0 * * * *").runs(sched_job, label)


@workflow
async def sched_slow(run: Run, tick: datetime, label: str) -> None:
    await run.get(sched_job, run.id)(tick, label)
    await asyncio.sleep(1.5 * HOUR)


@workflow
async def sched_user(run: Run, tick: datetime) -> str:
    await asyncio.sleep(HOUR * 0.6)
    return current_context().get("user", "nobody")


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


@pytest.mark.verifies("P19")
@pytest.mark.parametrize(
    ("expression", "expected"),
    [(None, []), ("0 * * * *", ["01:00", "02:00"]), ("30 * * * *", ["01:30"]), ("2 * * * *", ["01:02", "02:02"])],
)
async def test_the_new_release_decides_about_the_ticks_during_its_downtime(actor_system, expression, expected):
    await after_midnight()
    system = await actor_system(schedules={"a": hourly("a1")})
    await asyncio.sleep(HOUR - 60)
    schedules = {"a": Cron(expression).runs(sched_job, "a2")} if expression else {}
    await restarted(actor_system, system, down_s=300, schedules=schedules)
    await asyncio.sleep(HOUR)
    assert log == [("a2", each) for each in expected]


@pytest.mark.parametrize("after", [{}, {"a": Cron("@yearly", overlap="allow").runs(sched_job, "a2")}])
async def test_queued_ticks_of_the_old_plan_do_not_start_when_their_predecessor_ends_in_the_downtime(
    actor_system, after
):
    await after_midnight()
    system = await actor_system(schedules={"a": Cron("0 * * * *", overlap="queue").runs(sched_slow, "a1")})
    await asyncio.sleep(2 * HOUR)
    assert (await system.get(Schedule, "declared:a").status()).waiting
    await restarted(actor_system, system, down_s=HOUR / 2 + 60, schedules=after)
    await asyncio.sleep(3 * HOUR)
    assert log == [("a1", "01:00")]


@pytest.mark.parametrize(("days", "is_paused"), [(6, True), (8, False)])
async def test_the_pause_of_a_service_that_is_down_is_kept_for_a_week(actor_system, days, is_paused):
    billing, mails = {"billing": hourly("billing")}, {"mails": Cron("@yearly").runs(sched_job, "mails")}
    system = await actor_system(schedules=billing)
    await asyncio.sleep(1)
    await system.get(Schedule, "declared:billing").pause()
    system = await restarted(actor_system, system, schedules=mails)
    await asyncio.sleep(days * 24 * HOUR)
    assert await ids(system) == ["declared:mails"]
    system = await restarted(actor_system, system, schedules=billing)
    await asyncio.sleep(1)
    assert (await system.get(Schedule, "declared:billing").status()).paused is is_paused


@pytest.mark.parametrize(("meanwhile", "expected"), [({"mails": hourly("mails")}, ["02:00"]), ({}, [])])
async def test_a_service_that_returns_catches_up_and_a_rollback_of_a_removal_does_not(
    actor_system, meanwhile, expected
):
    await after_midnight()
    system = await actor_system(schedules={"billing": hourly("billing")})
    await asyncio.sleep(1)
    system = await restarted(actor_system, system, schedules=meanwhile)
    await asyncio.sleep(2 * HOUR)
    await restarted(actor_system, system, schedules={"billing": hourly("billing")})
    await asyncio.sleep(60)
    assert [tick for label, tick in log if label == "billing"] == expected


async def test_a_waiting_run_has_the_context_of_its_own_trigger(actor_system):
    await after_midnight()
    system = await actor_system()
    schedule = system.get(Schedule, "s")
    await schedule.set(Cron("0 1 * * *", overlap="queue").runs(sched_user))
    for user in ("ann", "bob", "cy"):
        with context(user=user):
            await schedule.trigger()
    await asyncio.sleep(HOUR + 600)
    with context(user="operator"):
        await schedule.set(Cron("0 1 * * *", overlap="allow").runs(sched_user))
    await asyncio.sleep(HOUR)
    runs = sorted([run.id async for run in system.runs(sched_user)])
    assert [await system.get(sched_user, id).result() for id in runs] == ["ann", "bob", "cy", "nobody"]


@pytest.mark.parametrize("schedules", [{"": hourly("a")}, {"a\n": hourly("a")}, {"a": Cron("@daily")}, {1: hourly("")}])
def test_invalid_declarations_fail_at_once(schedules):
    with pytest.raises(ConfigurationError):
        ActorSystem(schedules=schedules)
