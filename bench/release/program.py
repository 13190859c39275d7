"""A node that calls its own entities and workflows, as each line of its input asks.

It runs as a script on the actorkit of either tree, so it imports nothing else from this repository.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from uuid import uuid4

import actorkit
from actorkit import Event, PersistentActor, State, applies, command

CALLERS = 64
ENTITIES = 1_000


async def drive(
    call: Callable[[int], Awaitable[object]], count: int, interval_s: float, callers: int = CALLERS
) -> None:
    """Make ``count`` calls, one in each interval. Without an interval, all callers are always busy."""
    numbers = iter(range(count))
    began_s = time.monotonic()

    async def caller() -> None:
        for number in numbers:
            if interval_s:
                await asyncio.sleep(began_s + number * interval_s - time.monotonic())
            await call(number)

    await asyncio.gather(*(caller() for _ in range(callers)))


class Added(Event):
    units: int


class Sum(State):
    total: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.total += event.units


class Tally(PersistentActor[Sum, Added]):
    @command
    def add(self, units: int) -> int:
        self.emit(Added(units))
        return self.state.total


@actorkit.step
async def increment(number: int) -> int:
    return number + 1


@actorkit.workflow
async def three_steps(run: actorkit.Run) -> int:
    return await increment(await increment(await increment(0)))


async def main(journal: str) -> None:
    async with actorkit.ActorSystem(journal) as system:
        tallies = [system.get(Tally, str(number)) for number in range(ENTITIES)]
        calls: dict[str, Callable[[int], Awaitable[object]]] = {
            "keys": lambda number: tallies[number % ENTITIES].add.options(idempotency_key=str(uuid4()))(1),
            "runs": lambda _: system.get(three_steps, str(uuid4()))(),
        }
        while line := await asyncio.to_thread(sys.stdin.readline):
            load, count, interval_s = json.loads(line)
            await drive(calls[load], count, interval_s)
            print("done", flush=True)


if __name__ == "__main__":
    actorkit.run(main(sys.argv[1]))
