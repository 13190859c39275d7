"""The metrics and alerts of worker pools."""

import asyncio

import pytest
from msgspec.structs import replace

from actorkit import ActorSystem, Worker, Workers, step
from actorkit.operations import NodeMetrics
from actorkit.testing.systems import ALONE
from actorkit.workflow.settings import WorkflowSettings
from tests.alerts.app import scenario
from tests.support.tuning import tuned
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@step(on=Workers("alert-pool"), timeout_s=3600)
async def alert_render(minutes: int) -> None:
    await asyncio.sleep(minutes * 60)


def figures(system):
    samples = (sample for metric in NodeMetrics(system).collect() for sample in metric.samples)
    return {each.name.removeprefix("actorkit_pool_"): each.value for each in samples if "pool" in each.labels}


@scenario("StepsUnserved", "PoolBacklogOld")
async def test_a_pool_has_no_workers_and_then_too_few(prometheus, actor_system):
    workflows, sharding = WorkflowSettings(pools="workers"), tuned(ALONE.sharding, due_poll_s=10.0)
    system = prometheus.watch(
        await actor_system(settings=replace(ALONE, workflows=workflows, sharding=sharding), shards=2)
    )
    for id in "abc":
        await system.get(alert_render, id).start(30)
    await prometheus.passes(4)
    prometheus.stayed()
    await prometheus.passes(2)
    prometheus.firing("StepsUnserved")
    async with Worker(system, {"alert-pool": 2}, grace_s=0):
        await prometheus.passes(8)
        prometheus.stayed()
        await prometheus.passes(2)
        prometheus.firing("PoolBacklogOld")
        counts = {"workers": 1, "slots": 2, "running": 2, "backlog": 1, "unserved": 0}
        assert figures(system) == {**counts, "oldest_wait_seconds": pytest.approx(16 * 60, abs=2)}
        async with Worker(system, {"alert-pool": 1}, grace_s=0):
            await prometheus.passes(2)
            prometheus.stayed()


async def test_workers_that_are_scraped_raise_no_alert(prometheus, tmp_path):
    """Workers are clients, and so have no connection to each other."""
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with (
        ActorSystem(journal, shards=2) as node,
        ActorSystem(journal, client=True) as first,
        ActorSystem(journal, client=True) as second,
        Worker(first, {"alert-pool": 1}),
        Worker(second, {"alert-pool": 1}),
    ):
        clients = prometheus.watch(first, "w1"), prometheus.watch(second, "w2")

        def is_settled():
            have_joined = all(len(each.members) == 3 and each.ready is None for each in clients)
            return have_joined and figures(node).get("workers") == 2

        await until(is_settled)
        assert figures(first) == {}
        prometheus.holds(20)
        prometheus.stayed()
