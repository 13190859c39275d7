"""The order of a paused workflow's runs, when they and their limit are on several nodes."""

import asyncio

import pytest

from actorkit import Limit, Rule, Run, step, workflow
from tests.workflow.kit import on_first_node

pytestmark = pytest.mark.thorough


lock = Limit("cluster-order", total=Rule(at_once=1))
began = []


@step(name="cluster-order-work")
async def work(name: str, seconds: float) -> None:
    began.append(name)
    await asyncio.sleep(seconds)


@workflow(name="cluster-order")
async def update(run: Run) -> None:
    async with lock(run):
        await work(run.id, 20 if run.id == "first" else 0.1)


@pytest.mark.parametrize("fault", [None, "leave", "store_unreachable"])
async def test_a_resumed_workflow_keeps_its_order(simulated_cluster, fault):
    began.clear()
    cluster = await simulated_cluster(update.runs, nodes=2)
    await asyncio.sleep(10)
    ids = list("hgfedcba")
    for id in ["first", *ids]:
        await cluster.get(update, id).start()
        await asyncio.sleep(1)
    await on_first_node(cluster, lambda system: system.pause(update))
    await asyncio.sleep(15)
    if fault:
        cluster.begin(fault, "node-2")
        await asyncio.sleep(10)
        await cluster.heal()
    assert set(began) == {"first"}
    await on_first_node(cluster, lambda system: system.resume(update))
    await asyncio.sleep(15)
    assert list(dict.fromkeys(began)) == ["first", *ids]
