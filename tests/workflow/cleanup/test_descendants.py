"""Terminating a run with its descendants."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest

from actorkit import Run, workflow
from actorkit._base.ids import PersistenceId
from actorkit.errors import JournalUnavailable
from actorkit.workflow.storage.calls import run_call
from actorkit.workflow.storage.entity import RunEntity
from actorkit.workflow.storage.listing import RunListing
from actorkit.workflow.storage.stored_state import stored_state
from tests.support.waiting import until
from tests.workflow.kit import Approval, act, no_effects, reaches, restarted, take_back  # noqa: F401


@workflow(name="descendants-tree")
async def tree(run: Run, children: list[str]) -> None:
    for name in children:
        await run.get(tree, name).start([f"below {name}"] if name in ("done", "open") else [])
    if run.id != "done":
        await run.wait(Approval)


async def open_runs(system):
    await asyncio.sleep(60)
    return {each.id async for each in system.runs(tree, phase=("running", "waiting"))}


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("restarts", [False, True])
async def test_it_passes_through_finished_runs_and_spares_strangers(actor_system, has_ended, restarts):
    """cadence-workflow/cadence#4919: the children of a terminated run could not be terminated."""
    system = await actor_system()
    await system.get(tree, "stranger").start([])
    root = system.get(tree, "root")
    await root.start(["done", "open", "stranger"])
    assert len(await open_runs(system)) == 5
    if has_ended:
        await root.terminate(idempotency_key="k")
        await root.terminate(idempotency_key="k")
    await root.terminate("fraud", descendants=True)
    if restarts:
        system = await restarted(actor_system, system)
    assert await open_runs(system) == {"stranger"}
    assert "fraud" in (await system.get(tree, "below done").status()).why
    stored = await system.store.read_events("descendants-tree/root", after=0, limit=100)
    await asyncio.sleep(60)
    assert await system.store.read_events("descendants-tree/root", after=0, limit=100) == stored


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_start_in_flight_is_caught(actor_system, monkeypatch, restarts):
    system, delayed = await actor_system(), []
    begin = type(system.region).begin

    def delay(region, call):
        if call.pid.id != "late" or call.handler.name != "start":
            return begin(region, call)
        delayed.append(call)
        return asyncio.Future()

    monkeypatch.setattr(type(system.region), "begin", delay)
    await system.get(tree, "root").start(["late"])
    await asyncio.sleep(1)
    await system.get(tree, "root").terminate(descendants=True)
    await asyncio.sleep(5)
    await begin(system.region, delayed[0])
    if restarts:
        system = await restarted(actor_system, system)
    await reaches(system.get(tree, "late"), "refused")


async def test_the_children_of_a_later_replacement_stay(actor_system):
    system = await actor_system()
    root = system.get(tree, "root")
    await root.start([f"old {number}" for number in range(110)])
    assert len(await open_runs(system)) == 111
    await root.terminate(descendants=True)
    await root.replace(["new"])
    assert await open_runs(system) == {"root", "new"}


@workflow(name="descendants-saga")
async def saga(run: Run) -> None:
    for _ in range(300):
        await run.do(act("x"), undo=take_back("x"))
    await run.wait(Approval)


async def test_a_key_works_with_a_long_list_of_compensations(actor_system):
    run = (await actor_system()).get(saga, "s")
    await run.start()
    await reaches(run, "waiting")
    assert await run.terminate(idempotency_key="k") == await run.terminate(idempotency_key="k")


@workflow(name="descendants-brief", keep=timedelta(seconds=1))
async def brief(run: Run, child: str) -> None:
    await run.get(tree, child).start([])


async def is_removed(run):
    return not (await run.status()).phase


async def test_the_children_of_a_later_run_with_the_same_id_stay(actor_system):
    system = await actor_system()
    root = system.get(brief, "root")
    await root("old")
    await root.terminate(descendants=True)
    await until(lambda: is_removed(root))
    await root("new")
    assert await open_runs(system) == {"new"}


async def test_retention_does_not_end_an_interrupted_search(actor_system, monkeypatch):
    system = await actor_system()
    root = system.get(brief, "root")
    await root("child")
    with monkeypatch.context() as patch:
        patch.setattr(RunListing, "page", AsyncMock(side_effect=JournalUnavailable("The database is busy.")))
        await root.terminate(descendants=True)
        await asyncio.sleep(5)
    assert await open_runs(system) == set()
    assert await is_removed(root)


async def test_a_search_that_another_node_has_finished_writes_nothing(actor_system):
    system, pid = await actor_system(), PersistenceId(brief.name, "root")
    await system.get(brief, "root")("child")
    await system.get(brief, "root").terminate(descendants=True)
    await reaches(system.get(tree, "child"), "refused")
    (number,) = (await stored_state(system.store, RunEntity, str(pid))).sweeps
    await run_call(system.region, pid, RunEntity.swept, number)
    await asyncio.sleep(5)
    for _ in range(40):
        assert not await system.store.read_stream(str(pid), after=0, limit=1)
        await asyncio.sleep(0.5)
