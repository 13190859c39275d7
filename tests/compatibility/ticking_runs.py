"""A run that takes steps until it is paused, and a counter, for release 0.3.0 and for the working tree.

As a program, it is the old node or client. Each line of its input is a JSON list: a function's name, and its arguments.
"""

import asyncio
import json
import sys

from actorkit import ActorSystem, Event, PersistentActor, Run, State, applies, command, query, step, workflow

SHARDS = 16
TICKS: list[None] = []


class Ticked(Event):
    pass


class Ticks(State):
    count: int = 0

    @applies(Ticked)
    def tick(self, event: Ticked) -> None:
        self.count += 1


class Ticker(PersistentActor[Ticks, Ticked]):
    @command
    def tick(self) -> None:
        self.emit(Ticked())

    @query
    def count(self) -> int:
        return self.state.count


@step
async def mixed_tick() -> None:
    TICKS.append(None)
    await asyncio.sleep(0.05)


@workflow
async def mixed_ticking(run: Run) -> None:
    for _ in range(4_000):
        await mixed_tick()


async def pause(system):
    await system.pause(mixed_ticking)


async def tick(system, id):
    await system.get(Ticker, id).tick.options(deadline_s=60)()


async def served_shards(system):
    return len(system.region.served_shards)


async def main():
    async with ActorSystem(sys.argv[1], name="old", client=sys.argv[2] == "client") as system:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print("reply", json.dumps(await globals()[name](system, *arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
