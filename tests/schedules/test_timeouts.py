"""The time limit of scheduled runs, and the counts of skipped ticks, on virtual time."""

import asyncio
from datetime import datetime

import pytest

from actorkit import Cron, Run, RunCancelled, Schedule, workflow
from actorkit.errors import ConfigurationError
from actorkit.operations.metrics import NodeMetrics
from actorkit.schedules.listing import read_schedule
from tests.schedules.jobs import HOUR, _clean, broken, hourly, log, sched_job, starts  # noqa: F401
from tests.workflow.kit import reaches, restarted

pytestmark = pytest.mark.thorough


def cancelled():
    return [tick for what, tick in log if what == "cancelled"]


def metrics(system):
    samples = (
        each for family in NodeMetrics(system).collect() if "_schedule_" in family.name for each in family.samples
    )
    return {each.labels.get("cause", "timeouts"): each.value for each in samples if each.value}


@pytest.mark.parametrize(
    ("overlap", "started", "ended", "counted"),
    [
        ("skip", ["01:00", "03:00"], ["01:00"], {"timeouts": 1, "overlap": 2}),
        ("queue", ["01:00", "02:00", "03:00"], ["01:00", "02:00"], {"timeouts": 2}),
        ("cancel", ["01:00", "02:00", "03:00", "04:00"], ["01:00", "02:00", "03:00"], {}),
        ("allow", ["01:00", "02:00", "03:00", "04:00"], ["01:00", "02:00"], {"timeouts": 2}),
    ],
)
async def test_a_run_is_cancelled_at_its_time_limit(actor_system, overlap, started, ended, counted):
    system, _ = await hourly(actor_system, lasts_s=9 * HOUR, overlap=overlap, timeout_s=1.4 * HOUR)
    await asyncio.sleep(4 * HOUR)
    assert (starts(), cancelled(), metrics(system)) == (started, ended, counted)


@pytest.mark.parametrize("overlap", ["skip", "allow"])
async def test_runs_that_end_in_time_do_not_count(actor_system, overlap):
    system, _ = await hourly(actor_system, lasts_s=50, overlap=overlap, timeout_s=60)
    await asyncio.sleep(2.5 * HOUR)
    assert (len(starts()), cancelled(), metrics(system)) == (2, [], {})


@pytest.mark.parametrize("change", ["restart", "remove", "drop the limit"])
async def test_a_triggered_run_keeps_its_time_limit(actor_system, change):
    """https://github.com/openclaw/openclaw/pull/18144: manual runs had no timeout, and blocked their job for ever."""
    system, schedule = await hourly(actor_system, lasts_s=9 * HOUR, timeout_s=2.5 * HOUR)
    await schedule.trigger()
    if change == "restart":
        system = await restarted(actor_system, system, down_s=HOUR)
    else:
        await schedule.set(None if change == "remove" else Cron("@yearly").runs(sched_job))
        await asyncio.sleep(HOUR)
    await asyncio.sleep(1.49 * HOUR)
    assert cancelled() == []
    await asyncio.sleep(0.02 * HOUR)
    assert cancelled() == ["00:00"]


@workflow
async def sched_timed(run: Run, tick: datetime, how: str) -> None:
    if how == "committed":
        run.commit()
    await asyncio.sleep(40)
    if how in broken:
        raise KeyError(how)
    if how == "again":
        run.again(sched_timed, tick, how)
    await asyncio.sleep(1000)


@pytest.mark.parametrize("how", ["committed", "again", "held", "paused"])
async def test_runs_in_other_states(actor_system, how):
    broken.add("held")
    system = await actor_system(schedules={"t": Cron("@yearly", timeout_s=100).runs(sched_timed, how)})
    await asyncio.sleep(5)
    run = system.get(sched_timed, await system.get(Schedule, "declared:t").trigger())
    await asyncio.sleep(5)
    if how == "paused":
        await run.pause("test")
    await asyncio.sleep(100)
    if how in ("held", "paused"):
        await reaches(run, how)
        assert how in (await read_schedule(system.store, "declared:t")).problem
        broken.clear()
        await run.resume()
    if how == "committed":
        await run.result()
    else:
        with pytest.raises(RunCancelled):
            await run.result()
    assert (await read_schedule(system.store, "declared:t")).timed_out == 1


async def test_a_paused_run_counts_as_active(actor_system):
    system, schedule = await hourly(actor_system, lasts_s=100)
    run = system.get(sched_job, await schedule.trigger())
    await asyncio.sleep(5)
    await run.pause("test")
    await asyncio.sleep(2 * HOUR)
    await run.resume()
    await asyncio.sleep(HOUR)
    assert (starts(), metrics(system)) == (["00:00", "03:00"], {"overlap": 2})


@pytest.mark.parametrize(("catch_up", "hours", "missed"), [(0, 5, 5), (1, 5, 4), (3, 5, 2), (1, 2000, 1000)])
async def test_missed_ticks_are_counted(actor_system, catch_up, hours, missed):
    system, _ = await hourly(actor_system, catch_up=catch_up, overlap="queue")
    system = await restarted(actor_system, system, down_s=(hours + 0.5) * HOUR)
    await asyncio.sleep(60)
    assert metrics(system) == {"missed": missed}
    assert (await read_schedule(system.store, "s")).skipped == missed


@pytest.mark.parametrize("timeout_s", [0, -1, True, "60", float("nan"), float("inf")])
def test_an_invalid_time_limit_is_rejected(timeout_s):
    with pytest.raises(ConfigurationError, match="timeout_s"):
        Cron("@daily", timeout_s=timeout_s)


def test_the_time_limit_is_part_of_the_plan():
    assert len({Cron("@daily", timeout_s=each).runs(sched_job).digest for each in (None, 5, 5.0, 6)}) == 3
