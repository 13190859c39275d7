"""Finding runs by attribute and parent, and listing their steps."""

import asyncio
from dataclasses import dataclass
from datetime import datetime, timedelta
from uuid import UUID

import pytest

from actorkit import ActorSystem, Rejected, Run, step, workflow
from actorkit.workflow.storage.listing import RunFilter, RunListing
from tests.support.waiting import until


@dataclass
class FindStage:
    name: str


@step
async def find_charge(rejects: bool) -> None:
    if rejects:
        raise Rejected("no funds")


@workflow
async def find_parcel(run: Run) -> None:
    pass


@workflow
async def find_order(run: Run, rejects: bool = False) -> None:
    await find_charge(rejects)
    await run.get(find_parcel, f"for-{run.id}")()


@workflow
async def find_staged(run: Run) -> None:
    stage = (await run.wait(FindStage)).name
    run.set_attributes(stage=stage, draft=None)
    if stage == "again":
        await run.again(find_staged)
    if stage == "bug":
        raise KeyError(stage)


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgres", marks=pytest.mark.slow)])
async def system(request, tmp_path):
    url = "memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/runs.db"
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        url = f"{server.url}&schema={server.new_schema()}"
    async with ActorSystem(url, shards=4) as system:
        yield system


async def ids(listing):
    return [run.id async for run in listing]


async def test_runs_are_found_across_workflows_newest_first(system):
    for id, workflow_, customer in [("a", find_order, 7), ("b", find_order, 8), ("c", find_parcel, 7)]:
        await system.get(workflow_, id).with_attributes(customer=customer)()
    c, a = [run async for run in system.runs(attributes={"customer": 7})]
    assert (c.id, a.id, a.attributes, a.parent, len({a, c})) == ("c", "a", {"customer": "7"}, "", 2)
    assert await ids(system.runs()) == ["c", "for-b", "b", "for-a", "a"]
    assert await ids(system.runs(find_order)) == ["b", "a"]
    assert (await system.runs(find_order).page(2)).runs[1] == a
    assert await ids(system.runs(find_order, started_after=a.started_at)) == ["b"]
    assert await ids(system.runs(attributes={"customer": "7"}, started_before=c.started_at)) == ["a"]
    assert await ids(system.runs(phase=[])) == await ids(system.runs(find_order, phase=[])) == []
    assert await ids(RunListing(system.store, RunFilter(attribute_value="7"))) == ["c", "a"]
    for parent in (system.get(find_order, "a"), "find_order/a"):
        (child,) = (await system.runs(parent=parent).page()).runs
        assert (child.id, child.parent, child.attributes) == ("for-a", "find_order/a", {})
        assert await ids(system.runs(fork_of=parent)) == []


async def test_a_search_is_never_behind_and_compares_whole_values(system):
    """temporalio/documentation#4995: stale results. temporalio/temporal#8013: a run with another UUID was found."""
    values = {"a": UUID(int=1), "b": UUID(int=2), "c": "%", "d": "é'", "e": "É'", "f": ""}
    runs = {id: system.get(find_staged, id).with_attributes(draft=value) for id, value in values.items()}
    await asyncio.gather(*(run.start() for run in runs.values()))
    for id, value in values.items():
        assert await ids(system.runs(attributes={"draft": value})) == [id]
        await runs[id].signal(FindStage(id))
        await runs[id].result()
        assert await ids(system.runs(attributes={"draft": value})) == []
        assert await ids(system.runs(attributes={"stage": id}, phase="done")) == [id]


async def test_searches_and_steps_follow_a_restart_and_a_rewind(actor_system):
    system = await actor_system()
    run = system.get(find_staged, "a")
    await run.with_attributes(customer="acme").start()
    await run.signal(FindStage("again"))
    await until(lambda: ids(system.runs(attributes={"customer": "acme", "stage": "again"}, phase="waiting")))
    await run.signal(FindStage("bug"))
    await until(lambda: ids(system.runs(attributes={"customer": "acme"}, phase="held")))
    (signal,) = await system.steps(run)
    await run.rewind(signal.key)
    await until(lambda: ids(system.runs(phase=["waiting", "held"])))
    (listed,) = (await system.runs().page()).runs
    assert listed.attributes == (await run.status()).attributes
    assert signal not in await system.steps(run)


async def test_steps_are_listed_with_their_outcomes(actor_system):
    system = await actor_system()
    await system.get(find_order, "a")()
    steps = await system.steps("find_order/a")
    assert [(each.kind, each.status, each.target) for each in steps] == [
        ("step", "completed", ""),
        ("child", "started", "find_parcel/for-a"),
        ("child", "completed", "find_parcel/for-a"),
    ]
    assert steps[0].took >= timedelta(0)
    assert await system.steps("find_order/a", offset=1, limit=1) == steps[1:2]
    assert await system.steps("find_order/b") == []
    with pytest.raises(Rejected):
        await system.get(find_order, "b")(True)
    (rejected,) = await system.steps("find_order/b")
    assert (rejected.key, rejected.status, rejected.error) == ("find_charge#1", "rejected", "no funds")


async def test_a_wrong_search_is_named(actor_system):
    system = await actor_system()
    for error, named, filters in [
        (TypeError, "customer", {"attributes": {"customer": None}}),
        (TypeError, "price", {"attributes": {"price": 1.5}}),
        (ValueError, "o-1", {"parent": "o-1"}),
        (TypeError, "42", {"fork_of": 42}),
        (ValueError, "started_after", {"started_after": datetime(2030, 1, 1)}),  # noqa: DTZ001
    ]:
        with pytest.raises(error, match=named):
            system.runs(**filters)
    with pytest.raises(ValueError, match="limit=0"):
        await system.steps("find_order/a", limit=0)
