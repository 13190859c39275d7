"""Steps and helpers that the workflow tests share."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from actorkit import ActorSystem, step
from actorkit.testing.systems import ALONE
from actorkit.workflow.model.identity import Keys, first_seed
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.storage.transitions import RunTransitions
from tests.support.tuning import tuned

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
    return msgspec.structs.replace(ALONE, workflows=tuned(WorkflowSettings, **workflows))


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


async def crashed(actor_system, system):
    """Like `restarted`, but the runs store nothing more, as if their process had died."""
    system.runner.drop()
    return await restarted(actor_system, system)


def assert_names(text: str, *names: str) -> None:
    """Assert that a message contains each of these names, in this order."""
    assert re.search(".*".join(map(re.escape, names)), text, re.DOTALL), f"{text!r} does not name {names}"


@asynccontextmanager
async def two_nodes(path: Path) -> AsyncIterator[list[ActorSystem]]:
    systems = [ActorSystem(f"sqlite:///{path}/runs.db", name=f"n{number}", shards=8) for number in range(2)]
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        for system in systems:
            await stack.enter_async_context(system)
        await asyncio.gather(*(system.served() for system in systems))
        yield systems


async def read(run, channel="", seen=None, **options):
    values = []
    async for part in run.parts(channel=channel, **options):
        values[part.offset :] = [part.value]
        if seen is not None:
            seen.append(part)
    return values


async def on_first_node(cluster, call):
    async def run():
        await cluster.surely(lambda: call(node.system))
        effects.clear()

    node = cluster.node("node-1")
    task = cluster.world.loop.start_in(node.process, run(), name="operator")
    while not task.done():
        await asyncio.sleep(0.01)
    task.result()


def use_keys_of_0_4_0(monkeypatch):
    """Give new runs step keys that ignore their arguments, as release 0.4.0 did."""

    def first_keys(self, beginning, *, is_child):
        seed = first_seed(self._environment.journal_id, self._entity.stream, self.removals, b"")
        return Keys(seed, self.removals > 0, self.removals)

    monkeypatch.setattr(RunTransitions, "_first_keys", first_keys)
