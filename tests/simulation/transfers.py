"""Money that workflows move while everything goes wrong (promise P15): what each has is what it says, and all end.

A transfer is of any shape: it takes from several purses, one after the other or at once, races them, gives up after a
time, asks for what it is refused, and is cancelled by whoever has begun it. See ``tests.workflow.plans``.
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from random import Random

from actorkit.errors import CallError
from actorkit.testing.checkers import Violation
from actorkit.testing.simulation.clients import Client
from actorkit.testing.simulation.randomness import stream
from actorkit.testing.simulation.world import World
from tests.workflow.plans import drawn, encoded, play

__all__ = ["Transfers"]

_CLIENTS, _AT_ONCE = 3, 5
_ENDED_AFTER_S = 60.0
"""How long after healing, at most."""


class Transfers:
    """The callers. After ``story``, and once all is well, ``all_ended`` waits until no run is under way."""

    def __init__(self, world: World, *, runs: int) -> None:
        """Each of the callers begins so many runs."""
        self._world = world
        self._runs = runs
        self._begun: list[str] = []
        """Those of which the callers were told that they have begun."""

    async def story(self) -> None:
        world = self._world
        clients = [world.client(f"transfers-{n}") for n in range(1, _CLIENTS + 1)]
        tasks = [
            world.loop.create_task(world.spawn(client.process, self._client(client), name=client.name))
            for client in clients
        ]
        for task in tasks:
            await task

    async def _client(self, client: Client) -> None:
        random = stream(self._world.seed, f"{client.name}/work")
        for first in range(0, self._runs, _AT_ONCE):
            await self._sleep(random.random() * 3.0)
            numbers = range(first, min(first + _AT_ONCE, self._runs))
            await asyncio.gather(*(self._begin(client, f"{client.name}-{number}", random) for number in numbers))

    async def _begin(self, client: Client, id: str, random: Random) -> None:
        run, plan = play.reference(client, id), encoded(drawn(random))
        cancels, after_s = random.random() < 0.3, 0.1 * random.random()
        while True:
            try:
                await run.start(plan)
                break
            except CallError:
                await self._sleep(0.1 + 0.4 * random.random())
        self._begun.append(id)
        if cancels:
            await self._sleep(after_s)
            with suppress(CallError):
                await run.cancel()

    async def _sleep(self, seconds: float) -> None:
        await self._world.sleep_until(self._world.loop.now_s + seconds)

    async def all_ended(self) -> Iterator[Violation]:
        """Waits until all have ended; returns what is wrong with those that have not."""
        world = self._world
        ends_s = world.loop.now_s + _ENDED_AFTER_S
        while under_way := {
            phase: count
            for (_, phase), count in (await world.stored.count_runs()).items()
            if phase not in ("done", "refused")
        }:
            if world.loop.now_s > ends_s:
                break
            await self._sleep(0.5)
        lost = [id for id in self._begun if not await world.stored.read_stream(f"play/{id}", after=0, limit=1)]
        return iter(
            [
                *(Violation("P15", "the runs", f"{count} are {phase}") for phase, count in under_way.items()),
                *(Violation("P15", f"play/{id}", "it had begun, and is not in the journal") for id in lost),
            ]
        )
