"""A run of release 0.9.0 may have dropped a time zone, or tested a call for truth. It still replays and finishes."""

from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from actorkit import Run, step, workflow
from actorkit.workflow.storage import transitions
from tests.persistence.actors import Account
from tests.workflow.kit import Approval, reaches

pytestmark = pytest.mark.thorough
SYSTEMS = []


@step(name="lenient-note")
async def note(extras: dict[str, Any]) -> int:
    return extras["at"].hour


@workflow(name="lenient-booking")
async def booking(run: Run) -> int:
    extras = {"at": datetime(2027, 1, 4, 9, tzinfo=ZoneInfo("Europe/London"))}
    hours = await note(extras)
    await run.wait(Approval)
    call = run.get(Account, "a").put(1)
    if call:
        await call
    return hours + await note(extras)


async def test_an_old_run_replays_and_finishes(actor_system, monkeypatch):
    system = await actor_system(Account)
    with monkeypatch.context() as patch:
        patch.setattr(transitions, "RULES", 5)
        await system.get(booking, "r").start()
    await reaches(system.get(booking, "r"), "waiting")
    await system.stop()
    run = (await actor_system(Account, journal=system.store)).get(booking, "r")
    await run.signal(Approval())
    assert await run.result() == 18


@step(name="lenient-look-up")
async def look_up() -> dict[str, Any]:
    return {"at": datetime(2027, 1, 4, 9, tzinfo=ZoneInfo("Europe/London"))}


@step(name="lenient-pay")
async def pay() -> None:
    call = SYSTEMS[-1].get(Account, "a").put(1)
    if call:
        await call


@workflow(name="lenient-steps")
async def with_steps(run: Run) -> int:
    await pay()
    return (await look_up())["at"].hour


async def test_the_steps_of_an_old_run_work_as_before(actor_system, monkeypatch):
    system = await actor_system(Account)
    SYSTEMS.append(system)
    monkeypatch.setattr(transitions, "RULES", 5)
    run = system.get(with_steps, "r")
    await run.start()
    await reaches(run, "done")
    SYSTEMS.clear()
    assert await run.result() == 9


async def test_a_new_run_is_held(actor_system):
    run = (await actor_system(Account)).get(booking, "r")
    await run.start()
    await reaches(run, "held")
    assert "time zone" in (await run.status()).why
