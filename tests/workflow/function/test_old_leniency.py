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


async def test_a_new_run_is_held(actor_system):
    run = (await actor_system(Account)).get(booking, "r")
    await run.start()
    await reaches(run, "held")
    assert "time zone" in (await run.status()).why
