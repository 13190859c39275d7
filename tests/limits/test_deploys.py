"""A rate holds although a stop or a move delays the steps that have their permits."""

import asyncio
from datetime import timedelta
from functools import partial

import pytest
from structlog.testing import capture_logs

from actorkit import Rule, Run, workflow
from actorkit.errors import Overloaded, Unavailable
from actorkit.limits.permit import Permit
from tests.limits.jobs import finish, lim_job, start
from tests.limits.kit import counts, declare, fresh_usage, gpu, lim_use, usage  # noqa: F401
from tests.support.waiting import until
from tests.workflow.kit import restarted, slow

pytestmark = pytest.mark.verifies("P8")


@workflow
async def lim_blocker(run: Run, seconds: float) -> None:
    """Keeps its shard in the grace period."""
    await slow("blocker", seconds)


def most_within(seconds, times):
    return max(sum(at <= each < at + seconds for each in times) for at in times)


async def restart_amid(actor_system, keys, seconds=0):
    """Start a run for each key, restart the node with a whole grace period, and let the runs finish."""
    system = await actor_system(shards=1)
    await system.get(lim_blocker, "b").start(20)
    for number, key in enumerate(keys):
        await start(system, f"{key}{number}", seconds, key)
    system = await restarted(actor_system, system, shards=1)
    await finish(system, [system.get(lim_job, f"{key}{number}") for number, key in enumerate(keys)])


async def test_a_rate_holds_through_a_restart(actor_system):
    declare(Rule(per_second=5))
    await restart_amid(actor_system, "a" * 70)
    assert len(usage.order) == 70
    assert most_within(2, usage.times) <= 11
    assert usage.times[-1] - usage.times[0] < 70 / 5 + 11


@pytest.mark.thorough
async def test_interrupted_steps_start_again_at_the_rate(actor_system):
    declare(Rule(per_second=5, burst=10))
    await restart_amid(actor_system, "a" * 10 + "b" * 60, seconds=30)
    assert len(usage.order) == 80
    assert most_within(1, usage.times) <= 15


@pytest.mark.thorough
async def test_the_rate_of_a_key_holds_and_delays_no_other_key(actor_system):
    declare(Rule(per_second=100), Rule(per_second=1))
    await restart_amid(actor_system, "ab" * 15)
    for key in "ab":
        times = [time for name, time in zip(usage.order, usage.times, strict=True) if name[0] == key]
        assert most_within(1.5, times) <= 2
        assert times[-1] - times[0] < 15 + 11


@pytest.mark.thorough
async def test_the_wait_for_a_new_turn_lets_no_permit_expire(actor_system):
    declare(Rule(per_second=5), hold_at_most=timedelta(seconds=12))
    await restart_amid(actor_system, "a" * 60, seconds=3)
    assert len(usage.order) == 60


def refuse_first_turn(monkeypatch, error):
    """Fail the first request for a new turn. Return the list that collects the permit of each request."""
    reschedule = Permit.reschedule
    requests = []

    def refusing(permit, *arguments):
        requests.append(permit)
        if len(requests) == 1:
            raise error
        return reschedule(permit, *arguments)

    monkeypatch.setattr(Permit, "reschedule", refusing)
    return requests


@workflow
async def lim_in_order(run: Run) -> None:
    async with gpu(run):
        await asyncio.gather(*(lim_use(f"{run.id}{number}", 0) for number in range(8)))


@pytest.mark.thorough
async def test_the_late_steps_of_a_block_keep_their_order(actor_system, monkeypatch):
    declare(Rule(per_second=1))
    system = await actor_system(shards=1)
    await system.get(lim_blocker, "b").start(20)
    for id in "abcd":
        await system.get(lim_in_order, id).start()
    requests = refuse_first_turn(monkeypatch, Overloaded("a queue", limit=1))
    system = await restarted(actor_system, system, shards=1)
    for id in "abcd":
        await system.get(lim_in_order, id).result()
        assert [name for name in usage.order if name[0] == id] == [f"{id}{number}" for number in range(8)]
    assert len(requests) > 1


@workflow
async def lim_two_stages(run: Run, width: int) -> None:
    async with gpu(run):
        await lim_use("first", 3)
        await asyncio.gather(*(lim_use("second", 0) for _ in range(width)))


@pytest.mark.thorough
@pytest.mark.parametrize("rule", [Rule(per_second=1), Rule(per_second=1 / 3600), Rule(at_once=1)], ids=str)
async def test_a_block_on_a_quiet_limit_goes_on_at_once(actor_system, rule):
    declare(rule)
    system = await actor_system()
    await system.get(lim_two_stages, "r").start(20)
    await until(lambda: usage.order)
    system = await restarted(actor_system, system, down_s=5)
    async with asyncio.timeout(0.5):
        await system.get(lim_two_stages, "r").result()
    assert usage.order == ["first", *["second"] * 20]


@pytest.mark.thorough
async def test_a_run_that_waits_for_its_new_turn_can_be_cancelled(actor_system):
    declare(Rule(per_second=1))
    system = await actor_system(shards=1)
    await system.get(lim_blocker, "b").start(20)
    for number in range(10):
        await start(system, f"r{number}", 0)
    system = await restarted(actor_system, system, shards=1)
    await asyncio.sleep(0.5)
    for name in sorted({f"r{number}" for number in range(10)} - set(usage.order)):
        await system.get(lim_job, name).cancel()
    await asyncio.sleep(20)
    assert len(usage.order) == 2
    assert await counts(system) == (0, 0)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("rule", "error", "asks", "warnings"),
    [
        (Rule(per_second=1), Overloaded("a queue", limit=1), 2, 0),
        (Rule(per_second=1), Unavailable("the limit", "no such command"), 1, 1),
        (Rule(at_once=1), Unavailable("the limit", "no such command"), 1, 0),
    ],
)
async def test_a_step_asks_a_busy_limit_again_and_starts_without_an_absent_one(
    actor_system, monkeypatch, rule, error, asks, warnings
):
    declare(rule)
    system = await actor_system()
    await system.get(lim_two_stages, "r").start(1)
    await until(lambda: usage.order)
    requests = refuse_first_turn(monkeypatch, error)
    with capture_logs() as logged:
        system = await restarted(actor_system, system)
        await system.get(lim_two_stages, "r").result()
    assert usage.order == ["first", "second"]
    assert len(requests) == asks
    assert [line["event"] for line in logged].count("workflow.rate_unchecked") == warnings


@pytest.mark.thorough
@pytest.mark.heavy_except("joins and dies")
@pytest.mark.parametrize("change", ["leaves", "joins", "joins and dies"])
async def test_a_rate_holds_while_shards_move(simulated_cluster, change):
    declare(Rule(per_second=5))
    cluster = await simulated_cluster(lim_job.runs, lim_blocker.runs, nodes=2)
    if change != "leaves":
        cluster.crash("node-1")
    await asyncio.sleep(6)
    for number in range(24):
        # The client may first try the node that is down.
        await cluster.surely(partial(cluster.get(lim_blocker, f"b{number}").start, 12))
    runs = [cluster.get(lim_job, f"r{number}") for number in range(100)]
    await asyncio.gather(*(cluster.surely(partial(run.start, 0)) for run in runs))
    if change == "leaves":
        cluster.node("node-1").leave()
    else:
        cluster.start("node-1")
    if change == "joins and dies":
        await asyncio.sleep(3)
        cluster.crash("node-1")
    for run in runs:
        await run.result()
    assert sorted(usage.order) == sorted(f"r{number}" for number in range(100))
    # A step that is late by less than the gap of 0.2 s keeps its turn. So 2 s can have the 12 grants of 2.2 s.
    assert most_within(2, usage.times) <= 12
