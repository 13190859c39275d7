"""Pauses and terminations on two nodes that share PostgreSQL, with and without partitions."""

import asyncio

import pytest

from actorkit import ActorSystem, Limit, Rule, Run, Worker, Workers, step, workflow
from tests.support.partitions import journal_in_schemas
from tests.support.waiting import until
from tests.workflow.kit import effects, no_effects  # noqa: F401

pytestmark = pytest.mark.slow

lock = Limit("postgres-owned", total=Rule(at_once=1))
serial = Workers("postgres-owned", total=Rule(at_once=1))


@step(name="postgres-owned-work", on=serial)
async def work(name: str) -> None:
    effects.append(name)
    try:
        await asyncio.sleep(1000 if name == "hangs" else 0)
    finally:
        await asyncio.sleep(0.1)
        effects.append(f"{name} stopped")


@workflow(name="postgres-owned-locked")
async def locked(run: Run) -> None:
    async with lock(run):
        await work(run.id)


@workflow(name="postgres-owned-parent")
async def parent(run: Run) -> None:
    await run.get(locked, "hangs")()


async def queues(run):
    async def is_waiting():
        return any("Permit" in each for each in (await run.status()).waiting_for)

    await run.start()
    await until(is_waiting)


@pytest.mark.heavy
@pytest.mark.parametrize("partitions", [0, 2])
async def test_paused_runs_follow_a_terminated_child_in_their_order(postgres, partitions):
    url = f"{postgres.url}&schema={postgres.new_schema()}"
    if partitions:
        url = await asyncio.to_thread(journal_in_schemas, postgres, partitions)
    async with (
        ActorSystem(url, name="one") as system,
        ActorSystem(url, name="two") as other,
        Worker(other, {serial.name: 2}),
    ):
        await until(lambda: other.region.served_shards)
        await system.get(parent, "p").start()
        await until(lambda: effects)
        for id in "dcba":
            await queues(system.get(locked, id))
        await system.pause(locked)
        await system.get(parent, "p").terminate(descendants=True)
        await until(lambda: "hangs stopped" in effects)
        await other.resume(locked)
        await until(lambda: len(effects) == 10)
    assert effects == [each for id in ["hangs", *"dcba"] for each in (id, f"{id} stopped")]
