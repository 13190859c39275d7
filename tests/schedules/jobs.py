"""A scheduled workflow that records its ticks in a list, and the virtual time of day."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from actorkit import Cron, Run, Schedule, step, workflow

HOUR = 3600
log = []
broken = set()


@pytest.fixture(autouse=True)
def _clean():
    log.clear()
    broken.clear()


@step
async def sched_note(what: str, tick: datetime) -> None:
    log.append((what, f"{tick:%H:%M}"))


@workflow
async def sched_job(run: Run, tick: datetime, label: str = "start", *, lasts_s: float = 0) -> str:
    await sched_note(label, tick)
    if label in broken:
        raise KeyError(label)
    try:
        await asyncio.sleep(lasts_s)
    except asyncio.CancelledError:
        await sched_note("cancelled", tick)
        raise
    return run.id


def now():
    return datetime.fromtimestamp(asyncio.get_running_loop().world.clock.wall_us() / 1e6, UTC)


async def after_midnight():
    """Advances to 00:00:30 UTC, and returns that midnight."""
    midnight = (now() + timedelta(days=1)).replace(hour=0, minute=0, second=0, microsecond=0)
    await asyncio.sleep((midnight - now()).total_seconds() + 30)
    return midnight


async def hourly(actor_system, *args, lasts_s=0.0, **policies):
    await after_midnight()
    system = await actor_system()
    schedule = system.get(Schedule, "s")
    await schedule.set(Cron("0 * * * *", **policies).runs(sched_job, *args, lasts_s=lasts_s))
    return system, schedule


def starts():
    return [tick for what, tick in log if what != "cancelled"]
