"""Permits with a longest holding time, on virtual time."""

import asyncio
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from actorkit import Rule, RunCancelled
from actorkit.errors import ConfigurationError
from actorkit.limits.listing import read_limit
from actorkit.persistence.records import decode_metadata
from tests.limits.jobs import finish, lim_job, start
from tests.limits.kit import NAME, counts, declare, fresh_usage, usage  # noqa: F401
from tests.workflow.kit import restarted

TEN_MINUTES = timedelta(minutes=10)


def events(logged, name):
    return [line for line in logged if line["event"] == name]


@pytest.mark.verifies("P20")
async def test_held_runs_lose_their_permits_visibly_and_the_others_go_on(actor_system):
    declare(Rule(at_once=3), hold_at_most=TEN_MINUTES)
    usage.broken.update({"r0", "r1", "r2"})
    system = await actor_system()
    with capture_logs() as logged:
        runs = [await start(system, f"r{n}", key=f"tenant{n}") for n in range(9)]
        holder = (await read_limit(system.store, NAME)).holders[0]
        assert holder.expires - holder.since == TEN_MINUTES
        await finish(system, runs[3:])
    assert (usage.peak[None], round(usage.times[0])) == (3, 630)
    assert [line["run"] for line in events(logged, "limit.permit_expired")] == [f"lim_job/r{n}" for n in range(3)]
    status = await read_limit(system.store, NAME, key="tenant1")
    assert (status.hold_at_most, status.expired) == (TEN_MINUTES, 3)
    assert [(each.run, each.expired - each.granted) for each in status.expiries] == [("lim_job/r1", TEN_MINUTES)]
    assert "was cancelled" in (await runs[0].status()).why
    stored = await system.store.read_stream("lim_job/r0", after=0, limit=100)
    reason = {"reason": f"the permit of limit {NAME} expired"}
    assert reason in [decode_metadata(each.metadata).context for each in stored]


@pytest.mark.parametrize("on_expiry", ["cancel", "continue"])
async def test_a_fixed_run_takes_no_step_without_its_permit_unless_the_limit_says_so(actor_system, on_expiry):
    declare(Rule(at_once=1), hold_at_most=TEN_MINUTES, on_expiry=on_expiry)
    usage.broken.add("r0")
    system = await actor_system()
    await start(system, "r0")
    await asyncio.sleep(3600)
    usage.broken.clear()
    system = await restarted(actor_system, system)
    if on_expiry == "cancel":
        with pytest.raises(RunCancelled):
            await system.get(lim_job, "r0").result()
    await finish(system, [system.get(lim_job, "r0")] if on_expiry == "continue" else [])
    assert usage.order == (["r0"] if on_expiry == "continue" else [])


async def test_the_next_run_waits_until_the_cancelled_step_has_stopped(actor_system):
    declare(Rule(at_once=1), hold_at_most=TEN_MINUTES)
    system = await actor_system()
    slow = await start(system, "slow", 9999, stops_in_s=5)
    await finish(system, [await start(system, "next")])
    assert (usage.peak[None], round(usage.times[1])) == (1, 605)
    with pytest.raises(RunCancelled):
        await slow.result()


async def test_an_outage_does_not_cancel_the_holders(actor_system):
    declare(Rule(at_once=1), hold_at_most=TEN_MINUTES)
    system = await actor_system()
    await start(system, "r0", 300)
    await asyncio.sleep(5)
    system = await restarted(actor_system, system, down_s=3600)
    await finish(system, [system.get(lim_job, "r0")])
    assert (await read_limit(system.store, NAME)).expired == 0


async def test_a_stalled_limit_warns_hourly_and_a_release_with_a_holding_time_frees_it(actor_system):
    usage.broken.add("r0")
    system = await actor_system()
    for id in ("r0", "r1"):
        await start(system, id)
    await asyncio.sleep(3700)
    with capture_logs() as logged:
        await asyncio.sleep(3 * 3600)
    assert [line["holders"] for line in events(logged, "limit.stalled")] == [["lim_job/r0"]] * 3
    declare(Rule(at_once=1), hold_at_most=TEN_MINUTES)
    async with asyncio.timeout(340):
        await system.get(lim_job, "r1").result()


async def test_a_release_that_raises_the_holding_time_decides_about_overdue_permits(actor_system):
    declare(Rule(at_once=1), hold_at_most=timedelta(seconds=20))
    system = await actor_system()
    await start(system, "r0", 300)
    await asyncio.sleep(2)
    declare(Rule(at_once=1), hold_at_most=TEN_MINUTES)
    system = await restarted(actor_system, system, down_s=30)
    await asyncio.sleep(60)
    assert await counts(system) == (1, 0)


@pytest.mark.parametrize(
    "expiry",
    [
        {"hold_at_most": 600},
        {"hold_at_most": timedelta()},
        {"hold_at_most": TEN_MINUTES, "on_expiry": "hold"},
        {"on_expiry": "continue"},
    ],
)
def test_an_invalid_holding_time_fails_at_once(expiry):
    with pytest.raises(ConfigurationError, match=NAME):
        declare(Rule(at_once=1), **expiry)
