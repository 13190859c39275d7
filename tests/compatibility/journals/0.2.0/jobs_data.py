"""What write.py leaves pending in jobs.py, and how read.py finishes it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import jobs
import kit
import sqlalchemy as sa
from app import Approval, Diary, World, sleeper
from jobs import PROFILE, Member, Vote

import actorkit
from actorkit import ActorSystem, Cron, Rejected, Schedule, Vault
from actorkit.limits.listing import read_limit
from actorkit.projection import Projections

AGENTS = ("asking", "thinking", "in a tool")
STALLED = {"in step", "kept", "retrying", "thinking", "in a tool"}
EVE = Approval("eve")


async def reaches(run: Any, phase: str) -> None:
    async def is_there() -> bool:
        return (await run.status()).phase == phase

    try:
        await kit.until(f"{run} is {phase}", is_there)
    except TimeoutError:
        raise TimeoutError(f"{run} is not {phase}: {await run.status()}") from None


async def texts(system: ActorSystem, id: str, count: int) -> list[str]:
    async def has_all() -> bool:
        return len(await system.get(Diary, id).texts()) >= count

    await kit.until(f"the diary {id} has {count} texts", has_all)
    return await system.get(Diary, id).texts()


async def outcome(run: Any) -> Any:
    try:
        return await asyncio.wait_for(run.result(), kit.PATIENCE_S)
    except Rejected as rejection:
        return type(rejection).__name__
    except TimeoutError:
        raise TimeoutError(f"{run} does not end: {await run.status()}") from None


async def parts(run: Any, channel: str = "") -> list[Any]:
    values: list[Any] = []
    async for part in run.parts(channel=channel):
        values[part.offset :] = [part.value]
    return values


async def rows(tables: Projections) -> list[str]:
    await asyncio.wait_for(tables.caught_up(jobs.Members), kit.PATIENCE_S)
    async with tables.engine.connect() as db:
        return sorted(repr(tuple(row)) for row in await db.execute(sa.select(tables.table(jobs.Members))))


async def fill_early(system: ActorSystem, vault: Vault) -> None:
    """What happens a month earlier, and is archived."""
    for id in ("ann", "erased", "deleted"):
        await system.get(Member, id).join(PROFILE, await vault.seal(id, f"{id}@example.org"))
    await vault.erase("erased", by="ops", reason="asked")
    for number in range(30):
        await system.get(Diary, "archived").note(str(number))
    await system.get(sleeper, "archived nap").start(31 * 24 + 1)
    await reaches(system.get(sleeper, "archived nap"), "waiting")
    await system.get(jobs.kept, "expired")(False)

    async def is_declared() -> bool:
        return await system.get(Schedule, "declared:monthly").status() is not None

    await kit.until("the schedule is declared", is_declared)


async def fill(system: ActorSystem, vault: Vault) -> dict[str, Any]:
    deleted = system.get(Member, "deleted")
    await deleted.join.options(idempotency_key="again")(PROFILE, await vault.seal("deleted", "new@example.org"))
    await deleted.leave()
    with actorkit.context(user="u-17", request="r-9"):
        await system.get(jobs.closures, "c").start(PROFILE)
        for text in ("h", "hello"):
            debounced = await jobs.reindex_later(system, "doc", text)

    await system.get(jobs.in_step, "in step").start()
    await system.get(jobs.kept, "kept").start(True)
    await system.get(jobs.kept, "finished")(False)
    await system.get(jobs.retrying, "retrying").start()
    for id in ("awaits", "cancels", "relays"):
        await system.get(jobs.parent, id).start(id == "relays")
    for id in AGENTS:
        await system.get(jobs.support, id).start()
    await system.get(jobs.compensating, "c").start()

    ballot = system.get(jobs.ballot, "b")
    await ballot.start(1)
    await ballot.signal.options(idempotency_key="vote")(Vote(7))

    replaced = system.get(jobs.committed, "replaced")
    await replaced.start("old")
    await texts(system, "replaced", 1)
    await replaced.replace("new")
    await replaced.signal(EVE)

    for id in ("held", "rewound", "cancelled", "terminated"):
        await system.get(jobs.buggy, id).start()
        await reaches(system.get(jobs.buggy, id), "held")
    await system.get(jobs.buggy, "rewound").rewind("act#2")
    await system.get(jobs.buggy, "cancelled").cancel()
    await system.get(jobs.buggy, "terminated").terminate("by hand")
    await reaches(system.get(jobs.buggy, "rewound"), "held")

    for id, priority in (("holder", 0), ("waiter", 0), ("urgent", 1)):
        await system.get(jobs.render, id).start(f"tenant of {id}", priority)
        await texts(system, "gpu", 1)
    await system.get(jobs.throttled, "first")()
    await system.get(jobs.throttled, "second").start()

    await system.get(Schedule, "paused").set(Cron("@hourly").runs(jobs.report, "paused", False))
    await system.get(Schedule, "paused").pause()
    busy = system.get(Schedule, "busy")
    await busy.set(Cron("0 0 1 1 *", overlap="queue").runs(jobs.report, "busy", True))
    triggered = [await busy.trigger(), await busy.trigger()]

    waiting = [(jobs.closures, "c"), (jobs.parent, "awaits"), (jobs.parent, "cancels"), (jobs.child, "relays")]
    waiting += [(jobs.support, "asking"), (jobs.compensating, "c"), (jobs.ballot, "b"), (jobs.throttled, "second")]
    waiting += [(jobs.render, "holder"), (jobs.render, "waiter"), (jobs.render, "urgent"), (jobs.report, triggered[0])]
    for kind, id in [*waiting, (jobs.committed, "replaced")]:
        await reaches(system.get(kind, id), "waiting")
    await reaches(system.get(jobs.kept, "expired"), "")
    assert await texts(system, "ticks", 2) == ["05-01 11:00", "05-01 12:00"]
    assert jobs.STEP_KEYS.keys() == STALLED, jobs.STEP_KEYS
    assert World.steps.count("rewound second") == 2, World.steps
    return {"debounced": debounced, "triggered": triggered, "step keys": dict(jobs.STEP_KEYS)}


async def finish(system: ActorSystem, vault: Vault, left: dict[str, Any], same: Callable[..., None]) -> list[str]:
    """Returns the steps that must have run for it."""
    await _check_entities(system, vault, same)
    await _finish_limits_and_schedules(system, left, same)
    steps = [*await _finish_runs(system, same), *await _finish_agents(system, same)]
    same("the keys of interrupted steps", jobs.STEP_KEYS, left["step keys"])
    return steps


async def _check_entities(system: ActorSystem, vault: Vault, same: Callable[..., None]) -> None:
    ann, erased = await system.get(Member, "ann").joined(), await system.get(Member, "erased").joined()
    same("a model", (ann.profile, ann.profile.model_fields_set), (PROFILE, PROFILE.model_fields_set))
    same("a sealed value", await vault.open(ann.mail), "ann@example.org")
    same("sealing again", await vault.seal("ann", "ann@example.org"), ann.mail)
    same("an erased value", await vault.open(erased.mail), None)
    deleted, mail = system.get(Member, "deleted"), await vault.seal("deleted", "new@example.org")
    same("a key of a deleted entity", await deleted.join.options(idempotency_key="again")(PROFILE, mail), 2)
    same("a deleted entity", await deleted.joined(), None)
    same("archived events", await system.get(Diary, "archived").texts(), [*map(str, range(30))])
    same("an archived past", (await system.state_at(Diary, "archived", version=2)).state.texts, ["0", "1"])


async def _finish_runs(system: ActorSystem, same: Callable[..., None]) -> list[str]:
    same("an archived run", round(await outcome(system.get(sleeper, "archived nap"))), 31 * 24 + 2)
    same("its steps", await system.get(Diary, "archived nap").texts(), ["asleep", "awake"])
    same("an expired run", (await system.get(jobs.kept, "expired").status()).phase, "")
    same("a run that is kept", await outcome(system.get(jobs.kept, "finished")), "at once")
    for run in (system.get(jobs.in_step, "in step"), system.get(jobs.kept, "kept")):
        same(f"{run}", await outcome(run), "one two three")
        same(f"the parts of {run}", await parts(run), ["title", "one", "two", "three"])
        same(f"the named channel of {run}", await parts(run, "loud"), ["ONE", "TWO", "THREE"])
    same("a step that was being retried", await outcome(system.get(jobs.retrying, "retrying")), "at last")

    for id in ("awaits", "relays"):
        await system.get(jobs.child, id).signal(EVE)
        same(f"the parent that {id}", await outcome(system.get(jobs.parent, id)), "eve in version 2")
    same("relayed parts", await parts(system.get(jobs.parent, "relays"), "child"), ["before", "after"])
    await system.get(jobs.parent, "cancels").cancel()
    for kind in (jobs.parent, jobs.child):
        same(f"the cancelled {kind.name}", await outcome(system.get(kind, "cancels")), "RunCancelled")

    await system.get(jobs.closures, "c").signal(EVE)
    said = ["closure 1", "closure 2", "closure 3"]
    same("closures", await outcome(system.get(jobs.closures, "c")), (said, PROFILE))

    ballot = system.get(jobs.ballot, "b")
    await ballot.start(1)
    await ballot.signal.options(idempotency_key="vote")(Vote(7))
    await ballot.signal(Vote(8))
    await ballot.signal(EVE)
    same("a pending signal, once", await outcome(ballot), [2, 7, 8])

    await texts(system, "replaced", 2)
    same("a pending replacement", await outcome(system.get(jobs.committed, "replaced")), "new by eve")
    same("its steps", await system.get(Diary, "replaced").texts(), ["old", "new"])

    await system.get(jobs.compensating, "c").signal(EVE)
    same("a compensation under way", await outcome(system.get(jobs.compensating, "c")), "Rejected")
    for id in ("held", "rewound"):
        await system.get(jobs.buggy, id).signal(EVE)
        same(f"the {id} run", await outcome(system.get(jobs.buggy, id)), f"{id} second")
    same("a held run that was cancelled", await outcome(system.get(jobs.buggy, "cancelled")), "RunCancelled")
    same("a terminated run", await outcome(system.get(jobs.buggy, "terminated")), "RunTerminated")
    same("its phase", (await system.get(jobs.buggy, "terminated").status()).phase, "stuck")
    return ["dictate in step three", "dictate kept three", "closure 3", "compensated", "cancelled undone"]


async def _finish_agents(system: ActorSystem, same: Callable[..., None]) -> list[str]:
    answer = '[{"order": 17, "paid": true}, "refunded 17"]'
    for id in AGENTS:
        run = system.get(jobs.support, id)
        await run.signal(EVE, about="refund")
        same(f"the agent that was {id}", await outcome(run), (answer, 6))
        same("its text", "".join(await parts(run)), f"look_up. refund. {answer}")
    steps = [step for id in AGENTS for step in (f"refund {id}", f"model {id} 2")]
    return [*steps, "model thinking 1", "look_up in a tool", "model in a tool 1"]


async def _finish_limits_and_schedules(system: ActorSystem, left: dict[str, Any], same: Callable[..., None]) -> None:
    same("a rate limit", await texts(system, "hourly", 2), ["first", "second"])
    same("a debounced run", await texts(system, "index", 1), ["hello"])
    same("its id", await outcome(system.get(jobs.reindex, left["debounced"])), "hello")
    same("missed ticks", await texts(system, "ticks", 4), ["05-01 11:00", "05-01 12:00", "06-01 11:00", "06-01 12:00"])
    same("a paused schedule", await system.get(Diary, "paused").texts(), [])
    for count, id in enumerate(left["triggered"], 1):
        same("queued runs of a schedule", await texts(system, "busy", count), ["triggered"] * count)
        await system.get(jobs.report, id).signal(EVE)
        same(f"the triggered run {count}", await outcome(system.get(jobs.report, id)), None)

    same("a permit stays with its run", await system.get(Diary, "gpu").texts(), ["holder enters"])
    limit = await read_limit(system.store, "gpu")
    same("the listed limit", (limit.holding, limit.waiting), (1, 2))
    for id in ("waiter", "urgent", "holder"):
        await system.get(jobs.render, id).signal(EVE)
    order = [f"{id} {does}" for id in ("holder", "urgent", "waiter") for does in ("enters", "leaves")]
    same("the order of permits", await texts(system, "gpu", 6), order)
