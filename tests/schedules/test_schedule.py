"""Schedules that are set at run time, on virtual time."""

import asyncio
import re
from datetime import datetime

import msgspec
import pytest

from actorkit import Cron, Rejected, Run, Schedule, context, workflow, workflow_named
from actorkit.persistence.records import decode_metadata
from actorkit.schedules.listing import list_schedules, read_schedule
from tests.schedules.jobs import HOUR, _clean, after_midnight, broken, hourly, log, now, sched_job, sched_note, starts  # noqa: F401
from tests.workflow.kit import restarted


async def test_each_tick_starts_a_run_named_after_it(actor_system):
    system, schedule = await hourly(actor_system)
    await asyncio.sleep(3 * HOUR)
    assert starts() == ["01:00", "02:00", "03:00"]
    id = f"s@{now():%Y-%m-%d}T03:00:00Z"
    assert await system.get(sched_job, id).result() == id
    status = await read_schedule(system.store, "s")
    assert (status.started, status.last_run, status.last_run_phase) == (3, f"sched_job/{id}", "done")
    assert status.next_tick == (await schedule.status()).next_tick == now().replace(hour=4, second=0, microsecond=0)


async def test_a_stored_plan_whose_expression_is_now_refused_keeps_its_ticks(actor_system):
    system = await actor_system()
    plan = msgspec.structs.replace(Cron("@daily").runs(sched_job), expression="30 2 * * * 0")
    await system.get(Schedule, "s").set(plan)
    system = await restarted(actor_system, system)
    status = await system.get(Schedule, "s").status()
    assert status.next_tick == next(Cron("30 2 * * * SUN").ticks(after=now()))


@pytest.mark.parametrize(
    ("overlap", "expected"),
    [
        ("skip", ["01:00", "04:00"]),
        ("queue", ["01:00", "03:00"]),
        ("cancel", ["01:00", "02:00", "03:00", "04:00"]),
        ("allow", ["01:00", "02:00", "03:00", "04:00"]),
    ],
)
async def test_overlap_policies(actor_system, overlap, expected):
    system, _ = await hourly(actor_system, lasts_s=2.5 * HOUR, overlap=overlap)
    await asyncio.sleep(4 * HOUR)
    assert starts() == expected
    if overlap == "cancel":
        assert log[:3] == [("start", "01:00"), ("cancelled", "01:00"), ("start", "02:00")]
    assert await system.store.read_rejected(after=0, limit=1) == []


@pytest.mark.parametrize(
    ("policies", "expected"),
    [
        ({"catch_up": 0}, ["06:00"]),
        ({}, ["05:00", "06:00"]),
        ({"catch_up": 3, "overlap": "queue"}, ["03:00", "04:00", "05:00", "06:00"]),
        ({"catch_up": 99, "overlap": "queue"}, ["01:00", "02:00", "03:00", "04:00", "05:00", "06:00"]),
    ],
)
async def test_catching_up_after_an_outage(actor_system, policies, expected):
    system, _ = await hourly(actor_system, **policies)
    system = await restarted(actor_system, system, down_s=5.5 * HOUR)
    await asyncio.sleep(HOUR)
    assert starts() == expected
    assert ("missed" in (await read_schedule(system.store, "s")).last_skip) == (expected[0] != "01:00")


async def test_many_missed_ticks_all_start(actor_system):
    system, _ = await hourly(actor_system, catch_up=120, overlap="allow")
    system = await restarted(actor_system, system, down_s=200 * HOUR)
    await asyncio.sleep(60)
    assert len(log) == 120


async def test_a_short_outage_misses_no_tick_of_a_frequent_schedule(actor_system):
    await after_midnight()
    system = await actor_system()
    await system.get(Schedule, "s").set(Cron("*/2 * * * * *", overlap="allow", catch_up=0).runs(sched_job))
    await restarted(actor_system, system, down_s=20)
    await asyncio.sleep(1)
    assert len(log) == 10


async def test_pause_trigger_and_resume(actor_system):
    system, schedule = await hourly(actor_system)
    await schedule.pause()
    await schedule.set(Cron("0 * * * *").runs(sched_job, "changed"))
    await asyncio.sleep(2.25 * HOUR)
    assert log == []
    ids = [await schedule.trigger(), await schedule.trigger()]
    await schedule.resume()
    await asyncio.sleep(HOUR)
    assert log == [("changed", "02:15"), ("changed", "02:15"), ("changed", "03:00")]
    assert [await system.get(sched_job, id).result() for id in ids] == ids


async def test_a_triggered_run_waits_for_the_previous_run(actor_system):
    _, schedule = await hourly(actor_system, lasts_s=600)
    await asyncio.sleep(HOUR)
    await schedule.trigger()
    await asyncio.sleep(300)
    assert len(log) == 1
    await asyncio.sleep(300)
    assert len(log) == 2


async def test_a_triggered_run_counts_for_the_overlap_of_the_next_tick(actor_system):
    _, schedule = await hourly(actor_system, lasts_s=1.5 * HOUR)
    await schedule.trigger()
    await asyncio.sleep(2 * HOUR)
    assert starts() == ["00:00", "02:00"]


@workflow
async def sched_rounds(run: Run, tick: datetime, left: int, *, commits: bool = False) -> None:
    if commits:
        run.commit()
    await sched_note(str(left), tick)
    await asyncio.sleep(0.75 * HOUR)
    if left:
        run.again(sched_rounds, tick, left - 1, commits=commits)


@pytest.mark.parametrize(("overlap", "next_tick"), [("skip", "03:00"), ("cancel", "02:00")])
async def test_a_run_that_begins_again_or_cannot_be_cancelled_is_not_overlapped(actor_system, overlap, next_tick):
    await after_midnight()
    system = await actor_system()
    await system.get(Schedule, "s").set(Cron("@hourly", overlap=overlap).runs(sched_rounds, 1, commits=True))
    await asyncio.sleep(3.1 * HOUR)
    assert log == [("1", "01:00"), ("0", "01:00"), ("1", next_tick)]
    assert await system.store.read_rejected(after=0, limit=1) == []


async def test_a_schedule_that_is_removed_and_set_again_does_not_overlap_its_last_run(actor_system):
    _, schedule = await hourly(actor_system, lasts_s=1.5 * HOUR)
    await asyncio.sleep(HOUR)
    await schedule.set(None)
    await schedule.set(Cron("@hourly").runs(sched_job))
    await asyncio.sleep(2 * HOUR)
    assert starts() == ["01:00", "03:00"]


async def test_runs_do_not_inherit_the_context_of_whoever_set_the_schedule(actor_system):
    with context(user="ann"):
        system, schedule = await hourly(actor_system)
    await asyncio.sleep(HOUR)
    (began,) = await system.store.read_stream((await schedule.status()).last_run, after=0, limit=1)
    assert not decode_metadata(began.metadata).context


async def test_a_rejected_run_and_a_reused_run_id_do_not_stop_the_schedule(actor_system):
    system, _ = await hourly(actor_system, lasts_s=600)
    first, second = (system.get(sched_job, f"s@{now():%Y-%m-%d}T0{hour}:00:00Z") for hour in (1, 2))
    await second(now(), "by hand")
    await asyncio.sleep(HOUR)
    await first.cancel()
    await asyncio.sleep(60)
    await first.replace(now(), "by hand")
    await asyncio.sleep(2 * HOUR)
    assert [tick for what, tick in log if what == "start"] == ["01:00", "03:00"]


@pytest.mark.parametrize(("catch_up", "expected"), [(0, ["10:00"]), (1, ["09:00", "10:00"])])
async def test_a_machine_that_wakes_from_suspension_catches_up_as_after_an_outage(actor_system, catch_up, expected):
    await hourly(actor_system, catch_up=catch_up, overlap="allow")
    await asyncio.sleep(HOUR / 4)
    actor_system.clock.jump(8.25 * HOUR)
    await asyncio.sleep(1.5 * HOUR)
    assert starts() == expected


async def test_setting_the_same_plan_again_changes_nothing(actor_system):
    system, schedule = await hourly(actor_system)
    before = await system.store.read_stream("actorkit.schedule/s", after=0, limit=100)
    await schedule.set(Cron("0  *  * * *").runs(sched_job, lasts_s=0.0))
    assert await system.store.read_stream("actorkit.schedule/s", after=0, limit=100) == before


async def test_a_removed_schedule_starts_nothing_and_can_be_set_again(actor_system):
    system, schedule = await hourly(actor_system, lasts_s=600)
    await asyncio.sleep(HOUR)
    await schedule.set(None)
    await asyncio.sleep(2 * HOUR)
    assert await schedule.status() is None
    assert [each async for each in list_schedules(system.store)] == []
    for command in (schedule.pause, schedule.resume, schedule.trigger):
        with pytest.raises(Rejected, match="does not exist"):
            await command()
    await schedule.set(Cron("@hourly").runs(sched_job))
    await asyncio.sleep(HOUR)
    assert starts() == ["01:00", "04:00"]


async def test_a_held_run_stops_its_schedule_visibly_until_it_is_terminated(actor_system):
    broken.add("start")
    system, _ = await hourly(actor_system)
    await asyncio.sleep(3 * HOUR)
    status = await read_schedule(system.store, "s")
    assert (starts(), status.last_run_phase) == (["01:00"], "held")
    assert status.last_run in status.problem
    assert "KeyError" in status.problem
    broken.clear()
    await system.get(sched_job, status.last_run.partition("/")[2]).terminate()
    await asyncio.sleep(HOUR)
    assert starts() == ["01:00", "04:00"]


async def test_new_runs_get_the_current_version_of_the_workflow(actor_system, monkeypatch):
    system, schedule = await hourly(actor_system)
    monkeypatch.setattr(sched_job, "version", 7)
    await asyncio.sleep(HOUR)
    (began, *_) = await system.store.read_stream((await schedule.status()).last_run, after=0, limit=1)
    assert sched_job.runs.entity_type.codec.decode(began.type, began.version, began.payload).version == 7


async def test_a_tick_waits_while_the_workflow_is_unknown(actor_system, monkeypatch):
    _, schedule = await hourly(actor_system)
    with monkeypatch.context() as patch:
        patch.setattr(sched_job, "name", "gone")
        await asyncio.sleep(2.25 * HOUR)
        assert re.search("no workflow.*'sched_job'", (await schedule.status()).problem)
    await asyncio.sleep(HOUR / 4)
    assert (starts(), (await schedule.status()).problem) == (["02:00"], "")


async def test_setting_the_clock_back_repeats_no_tick(actor_system):
    await hourly(actor_system)
    await asyncio.sleep(2 * HOUR)
    actor_system.clock.jump(-1.5 * HOUR)
    await asyncio.sleep(3 * HOUR)
    assert starts() == ["01:00", "02:00", "03:00"]


@pytest.mark.parametrize("resumes_early", [False, True])
async def test_ticks_are_on_time_after_a_clock_that_was_ahead(actor_system, resumes_early):
    """https://github.com/systemd/systemd/pull/16428"""
    _, schedule = await hourly(actor_system)
    actor_system.clock.jump(720 * HOUR)
    await schedule.pause()
    if resumes_early:
        await schedule.resume()
    actor_system.clock.jump(-720 * HOUR)
    await schedule.pause()
    await schedule.resume()
    await asyncio.sleep(3 * HOUR)
    assert starts() == ["01:00", "02:00", "03:00"]


@pytest.mark.parametrize("id", ["declared:nightly", "x" * 221])
async def test_reserved_and_overlong_ids_are_rejected(actor_system, id):
    with pytest.raises(Rejected):
        await (await actor_system()).get(Schedule, id).set(Cron("@daily").runs(sched_job))


async def test_listing_pages_by_id(actor_system):
    system, ids = await actor_system(), [f"customer/{n:02}" for n in range(40)]
    for id in ids:
        await system.get(Schedule, id).set(Cron("@daily").runs(sched_job))
    assert [each.id async for each in list_schedules(system.store)] == ids
    assert [each.id async for each in list_schedules(system.store, after=ids[37])] == ids[38:]


def test_a_workflow_is_found_by_its_name():
    assert workflow_named("sched_job") is sched_job
    with pytest.raises(LookupError, match="sched_none"):
        workflow_named("sched_none")
