"""A workflow's commands act once, although retention removes the states that hold their keys."""

import asyncio
from contextlib import nullcontext
from datetime import timedelta

import pytest

from actorkit import HoldRun, Rejected, Run, step, workflow
from actorkit.sharding.retention.latest_states import StateSweeper
from tests.sharding.retention.docks import Dock
from tests.state_actor.kit import HOUR_OF_KEYS, Counter, KeysInStates, Ledger, restarted, versions

plan = {}


@step(name="state.pay")
async def pay() -> None:
    # A hash or ``uuid4().hex`` looks just like the key of a step.
    await plan["system"].get(Counter, "a").add.options(idempotency_key="0123456789abcdef" * 2)(1)


@workflow(name="state.paying")
async def paying(run: Run) -> None:
    await pay()


async def test_a_key_that_a_step_chooses_outlasts_its_run(actor_system):
    system = await actor_system(Counter)
    for id in ("first", "second"):
        plan["system"] = system
        await system.get(paying, id)()
        await system.get(Counter, "a").add(100)
        await asyncio.sleep(30)
        system = await restarted(actor_system, system, Counter)
    assert (await system.get(Counter, "a").read()).total == 201


@step(name="state.prepare")
async def prepare() -> None:
    pass


@step(name="state.finish")
async def finish() -> None:
    if plan["holds"]:
        raise HoldRun("a bug")


@workflow(name="state.booking")
async def booking(run: Run, calls: str, wait_s: float) -> None:
    await prepare()
    counter = run.get(Counter, "a")
    if calls == "command":
        await counter.add(1)
    elif calls == "states":
        await run.atomically(counter.add(1), run.get(Counter, "b").add(1))
    else:
        await run.atomically(counter.add(1), run.get(Ledger, "l").add(1))
    await asyncio.sleep(wait_s)
    await finish()


async def held_run(actor_system, calls, wait, **options):
    """Return the system and a run that is held, some time after the states of its calls were replaced."""
    plan["holds"] = True
    system = await actor_system(Counter, Ledger, settings=HOUR_OF_KEYS, **options)
    run = system.get(booking, "r")
    await run.start(calls, wait.total_seconds())
    await asyncio.sleep(1)
    for id in "ab":
        await system.get(Counter, id).add(100)
    await asyncio.sleep(wait.total_seconds() + 60)
    assert (await run.status()).phase == "held"
    plan["holds"] = False
    return system, run


@pytest.mark.parametrize("calls", ["command", "states", "both kinds"])
async def test_a_rewind_gets_the_stored_reply_within_the_key_window(actor_system, calls):
    system, run = await held_run(actor_system, calls, timedelta(minutes=20))
    await run.rewind("state.prepare", force=True)
    await asyncio.sleep(1300)
    assert (await run.status()).phase == "done"
    assert (await system.get(Counter, "a").read()).total == 101


async def test_a_held_run_keeps_its_reply_after_a_deletion(actor_system):
    system, run = await held_run(actor_system, "command", timedelta())
    await system.get(Counter, "a").close()
    await asyncio.sleep(3 * 3600)
    assert await versions(system.store, "a") == [3]
    await run.rewind("state.prepare", force=True)
    await asyncio.sleep(60)
    assert (await run.status()).phase == "done"
    assert (await system.get(Counter, "a").read()).total == 0


@pytest.mark.parametrize("calls", ["command", "states"])
async def test_a_rewind_is_refused_once_the_reply_is_removed(actor_system, calls):
    system, run = await held_run(actor_system, calls, timedelta(hours=3))
    assert await versions(system.store, "a") == [2]
    with pytest.raises(Rejected, match=r"a second time.*StateActor"):
        await run.rewind("state.prepare", force=True)
    assert (await system.get(Counter, "a").read()).total == 101


@workflow(name="state.renting")
async def renting(run: Run, wait_s: float) -> None:
    await prepare()
    await run.get(Dock, "a").rent(1)
    await asyncio.sleep(wait_s)
    await finish()


@pytest.mark.thorough
@pytest.mark.parametrize(("wait_s", "is_removed"), [(0, False), (2 * 86_400, True)])
async def test_keep_spares_the_event_of_a_held_run_and_no_rewind_repeats_one(actor_system, wait_s, is_removed):
    plan["holds"] = True
    system = await actor_system(Dock)
    run = system.get(renting, "r")
    await run.start(wait_s)
    await asyncio.sleep(2 * 86_400 + 60)
    [first] = await system.store.read_stream("keep.dock/a", after=0, limit=1)
    assert (first.sequence > 1) == is_removed
    with pytest.raises(Rejected, match="a second time") if is_removed else nullcontext():
        await run.rewind("state.prepare", force=True)
    await asyncio.sleep(60)
    assert await system.get(Dock, "a").read() == 1


async def test_a_transaction_is_not_repeated_while_one_entity_has_its_record(actor_system):
    system, run = await held_run(actor_system, "both kinds", timedelta(hours=3))
    assert await versions(system.store, "a") == [2]
    await run.rewind("state.prepare", force=True)
    await asyncio.sleep(4 * 3600)
    assert (await system.get(Counter, "a").read()).total == 101
    assert await system.get(Ledger, "l").add(0) == 1


async def test_the_states_behind_a_held_run_are_not_listed_in_every_sweep(actor_system, monkeypatch):
    system, run = await held_run(actor_system, "command", timedelta(), journal=KeysInStates())
    counter = system.get(Counter, "a")
    await asyncio.gather(*(counter.add(1) for _ in range(200)))
    await asyncio.sleep(2 * 3600)
    listed = []
    list_starts = StateSweeper._starts

    async def counted(self, *args):
        starts = await list_starts(self, *args)
        listed.extend(starts)
        return starts

    monkeypatch.setattr(StateSweeper, "_starts", counted)
    for _ in range(60):
        await system.get(Counter, "b").add(1)
        await asyncio.sleep(1)
    assert len(await versions(system.store, "a")) > 200
    assert len(listed) < 300
    await run.terminate("given up")
    await asyncio.sleep(3600)
    assert await versions(system.store, "a") == [202]
