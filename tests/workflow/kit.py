"""Steps and helpers that the workflow tests share."""

import asyncio
import re
from dataclasses import dataclass

import msgspec
import pytest

from actorkit import step
from actorkit.testing.systems import ALONE
from actorkit.workflow.settings import WorkflowSettings

effects = []
"""What steps have done, in order."""


@pytest.fixture(autouse=True)
def no_effects():
    effects.clear()


@dataclass
class Approval:
    by: str = ""


@step
async def act(name: str) -> str:
    effects.append(name)
    return name


@step
async def take_back(name: str) -> None:
    effects.append(f"not {name}")


@step
async def slow(name: str, seconds: float) -> str:
    try:
        await asyncio.sleep(seconds)
    except asyncio.CancelledError:
        effects.append(f"{name} cancelled")
        raise
    effects.append(name)
    return name


def settings(**workflows):
    return msgspec.structs.replace(ALONE, workflows=WorkflowSettings(**workflows))


async def reaches(run, phase):
    """Waits on virtual time until the run is in that phase, and returns its status."""
    async with asyncio.timeout(600):
        while (status := await run.status()).phase != phase:
            await asyncio.sleep(0.1)
    return status


async def restarted(actor_system, system, *entities, down_s=0, **options):
    await system.stop()
    await asyncio.sleep(down_s)
    return await actor_system(*entities, journal=system.store, **options)


def assert_names(text: str, *names: str) -> None:
    """Assert that a message contains each of these names, in this order."""
    assert re.search(".*".join(map(re.escape, names)), text, re.DOTALL), f"{text!r} does not name {names}"
