"""Pauses at random times change nothing but the timing of runs with pools, nested limits, children and relays."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from actorkit import Limit, Rejected, Rule, Run, Worker, Workers, publish, step, workflow
from actorkit.journal.memory import MemoryJournal
from tests.support.tiers import slow_after
from tests.workflow.kit import effects, no_effects  # noqa: F401

pytestmark = pytest.mark.thorough


outer = Limit("jostled-outer", total=Rule(at_once=2))
inner = Limit("jostled-inner", total=Rule(at_once=1))


@step(name="jostled-local", attempts=1)
async def local(id: str, name: str) -> None:
    effects.append((id, name))
    await asyncio.sleep(0.3)
    if name == "alone":
        effects.append((id, "no longer alone"))


@step(name="jostled-pooled", on=Workers("jostled-pool"), attempts=1)
async def pooled(id: str, name: str) -> None:
    await local(id, name)


@workflow(name="jostled-child")
async def child(run: Run) -> None:
    for word in "xyz":
        publish(word)
        await local(run.id, word)


@workflow(name="jostled")
async def jostled(run: Run) -> None:
    await run.do(local(run.id, "book"), undo=pooled(run.id, "release"))
    async with outer(run):
        await asyncio.gather(pooled(run.id, "left"), pooled(run.id, "right"))
        async with inner(run):
            await local(run.id, "alone")
    try:
        await asyncio.gather(run.get(child, run.id)(), run.get(child, run.id).relay())
        raise Rejected("the end")
    finally:
        async with inner(run):
            await local(run.id, "clean")


@pytest.mark.parametrize("seed", slow_after(1, range(5), long_after=2))
async def test_every_step_runs_once_and_the_limits_hold(actor_system, seed):
    random = Random(seed)

    class Journal(MemoryJournal):
        async def append(self, batch):
            await asyncio.sleep(0.02 * random.random())
            return await super().append(batch)

    async def jostle(pause, resume, times):
        with suppress(Rejected):
            for action in (pause, resume) * times:
                await asyncio.sleep(random.choice([0, 0.05, 1]) * random.random())
                await action()

    system = await actor_system(journal=Journal())
    runs = {id: system.get(jostled, id) for id in "abc"}
    async with Worker(system, {"jostled-pool": 1}), asyncio.timeout(120):
        await asyncio.gather(*(run.start() for run in runs.values()))
        whole = jostle(lambda: system.pause(jostled), lambda: system.resume(jostled), 10)
        await asyncio.gather(whole, *(jostle(run.pause, run.resume, 40) for run in runs.values()))
        for run in runs.values():
            with pytest.raises(Rejected, match="the end"):
                await run.result()
            assert [part.value async for part in run.parts()] == list("xyz")
    names = "book", "left", "right", "alone", "no longer alone", *"xyz", "clean", "release"
    assert sorted(effects) == sorted((id, name) for id in runs for name in names)
    assert [name for _, name in effects if "alone" in name] == ["alone", "no longer alone"] * 3
