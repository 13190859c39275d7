"""The example's two limits, on virtual time and through a crash."""

import asyncio
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest

from actorkit.clock import SystemClock
from actorkit.testing import given
from examples import rate_limiter
from examples.rate_limiter import limits
from examples.rate_limiter.__main__ import main
from examples.rate_limiter.limits import BURST, REQUESTS_PER_MONTH, Bucket, Quota, QuotaUsedUp, TooFast, Usage, admit
from tests.costs.counting import stored_bytes


async def test_a_burst_is_cut_off_until_the_bucket_refills(actor_system):
    system = await actor_system(Bucket, Quota)
    for _ in range(BURST):
        await admit(system, "ann")
    stored = await stored_bytes(system.store)
    with pytest.raises(TooFast) as refusal:
        await admit(system, "ann")
    assert await stored_bytes(system.store) == stored
    assert await admit(system, "bob") == REQUESTS_PER_MONTH - 1

    await asyncio.sleep(refusal.value.retry_after_s + 0.001)
    assert await admit(system, "ann") == REQUESTS_PER_MONTH - BURST - 1
    with pytest.raises(TooFast):
        await admit(system, "ann")


def test_a_new_month_has_a_new_quota():
    january = given(Quota, Usage("2026-01", REQUESTS_PER_MONTH))
    january.when(lambda quota: quota.use()).rejects(QuotaUsedUp)
    february = january.at(int(datetime(2026, 2, 1, tzinfo=UTC).timestamp() * 1_000_000))
    february.when(lambda quota: quota.use()).state_equals(Usage("2026-02", 1))


async def test_all_nodes_share_the_limits_and_a_crash_refills_only_the_bucket(simulated_cluster):
    cluster = await simulated_cluster(Bucket, Quota, nodes=3)
    nodes = ["node-1", "node-2", "node-3"]

    async def burst():
        await asyncio.sleep(30)  # The shards come to rest.
        calls = [cluster.on(node, lambda system: admit(system, "ann")) for node in nodes * 4]
        return await asyncio.gather(*calls, return_exceptions=True)

    first = await burst()
    assert sum(isinstance(each, int) for each in first) == BURST
    assert sum(isinstance(each, TooFast) for each in first) == 12 - BURST
    for node in nodes:
        cluster.crash(node)
    await cluster.heal()
    second = await burst()
    assert sum(isinstance(each, int) for each in second) == REQUESTS_PER_MONTH - BURST
    assert sum(isinstance(each, QuotaUsedUp) for each in second) == 2 * BURST - REQUESTS_PER_MONTH


@pytest.mark.thorough
async def test_the_program_prints_what_its_readme_shows(capsys, monkeypatch):
    monkeypatch.setattr(limits, "REQUESTS_PER_S", 1e-6)  # On a busy machine, a bucket would refill during a burst.
    # A month that began between the two bursts would renew the quota.
    ahead_us = SystemClock().wall_us() - int(datetime(2026, 1, 15, tzinfo=UTC).timestamp() * 1_000_000)
    wall_us = SystemClock.wall_us
    monkeypatch.setattr(SystemClock, "wall_us", lambda clock: wall_us(clock) - ahead_us)
    await main()
    readme = Path(rate_limiter.__file__).with_name("README.md").read_text()
    assert re.search(r"```text\n(.*?)```", readme, re.DOTALL)[1] in capsys.readouterr().out
