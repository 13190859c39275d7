"""Declared schedules and limits through an upgrade from 0.2.0, and a rolling upgrade with its rollback."""

import asyncio
import os
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest

from actorkit import ActorSystem, Cron, Limit, Rule, RunCancelled, Schedule
from actorkit.limits.control import LimitControl
from actorkit.limits.listing import read_limit
from actorkit.limits.rules import DECLARED
from actorkit.schedules.listing import list_schedules
from tests.compatibility.history import PREVIOUS_RELEASE, python_for, unpack_release
from tests.compatibility.old_programs import opened
from tests.schedules import released_node
from tests.schedules.released_node import sched_released, schedules
from tests.support.dates import distant_yearly_cron

pytestmark = [pytest.mark.slow, pytest.mark.old_release]


@asynccontextmanager
async def old_node(release, url, *names):
    pipe, environment = asyncio.subprocess.PIPE, {**os.environ, "PYTHONPATH": str(release)}
    process = await asyncio.create_subprocess_exec(
        python_for(release), released_node.__file__, url, *names, stdin=pipe, stdout=pipe, cwd=release, env=environment
    )
    try:
        assert await process.stdout.readline() == b"ready\n"
        yield
    finally:
        process.stdin.close()
        await process.wait()
    assert process.returncode == 0


async def only_these_run(store, *names):
    """Waits until exactly these schedules exist, and each has seen two more runs end."""
    first = {}
    async with asyncio.timeout(60):
        while True:
            started = {each.id.removeprefix("declared:"): each.started async for each in list_schedules(store)}
            if started.keys() == set(names):
                first = first or started
                if all(started[name] > first[name] + 1 for name in names):
                    return
            await asyncio.sleep(0.1)


async def replaces_schedules_and_expires_a_hold(system, monkeypatch):
    await only_these_run(system.store, "kept", "added")
    await system.get(Schedule, "declared:kept").trigger()
    monkeypatch.delitem(DECLARED, "sched-released")
    Limit("sched-released", total=Rule(at_once=1), hold_at_most=timedelta(seconds=1))
    with pytest.raises(RunCancelled):
        await system.get(sched_released, "stuck")(datetime.now(UTC), "stuck")
    assert (await read_limit(system.store, "sched-released")).expired >= 1


async def test_schedules_and_a_limit_go_through_an_upgrade_and_a_rollback(tmp_path, monkeypatch):
    release, url = unpack_release(PREVIOUS_RELEASE, tmp_path / "old"), f"sqlite:///{tmp_path}/journal.db"
    system = ActorSystem(url, schedules=schedules("kept", "added"))
    try:
        async with old_node(release, url, "kept", "dropped"):
            await system.start()
            await only_these_run(system.store, "kept", "dropped", "added")
        await replaces_schedules_and_expires_a_hold(system, monkeypatch)
    finally:
        await system.stop()
    async with old_node(release, url, "kept", "dropped"), ActorSystem(url, owns=False) as system:
        await only_these_run(system.store, "kept", "dropped")


async def test_the_schedules_and_the_limit_of_0_2_0_continue_and_take_time_limits_and_overrides(tmp_path, monkeypatch):
    release, url = unpack_release("0.2.0", tmp_path / "old"), f"sqlite:///{tmp_path}/journal.db"
    async with old_node(release, url, "kept", "dropped"), opened(url) as store:
        await only_these_run(store, "kept", "dropped")
    async with ActorSystem(url, schedules=schedules("kept", "added")) as system:
        await replaces_schedules_and_expires_a_hold(system, monkeypatch)
        await system.get(Schedule, "timed").set(Cron(distant_yearly_cron(), timeout_s=60).runs(sched_released, "timed"))
        await LimitControl("sched-released").override(system, at_once=0)
