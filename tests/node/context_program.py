"""One program for two releases. The working tree leaves events, a reminder and an open run with context, and then calls
a node of 0.1.1 with context. See test_context.py."""

import asyncio
import sys
from datetime import timedelta

import msgspec

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Run, State, applies, command, query, workflow


class Added(Event):
    amount: int


class Total(State):
    amount: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.amount += event.amount


class CtxSum(PersistentActor[Total, Added]):
    @command
    def add(self, amount: int) -> None:
        self.emit(Added(amount))

    @command
    def add_later(self, amount: int) -> None:
        self.remind("add", self.add(amount), after=timedelta(seconds=1))

    @query
    def total(self) -> int:
        return self.state.amount


class Go(msgspec.Struct):
    pass


@workflow
async def ctx_adding(run: Run) -> None:
    await run.wait(Go)
    await run.get(CtxSum, "s").add(4)


async def main(role: str, url: str) -> None:
    async with ActorSystem(url, shards=2, owns=role != "finish") as system:
        sum, run = system.get(CtxSum, "s"), system.get(ctx_adding, "r")
        if role == "serve":
            print("serving", flush=True)
            await asyncio.to_thread(sys.stdin.read)
            return
        with actorkit.context(user="ann", request="r-1"):
            if role == "prepare":
                await sum.add(1)
                await run.start()
                await sum.add_later(2)
                print("prepared")
                return
            await run.signal(Go())
            await run.result()
            async with asyncio.timeout(60):
                while await sum.total() < 7:
                    await asyncio.sleep(0.05)
            print(await sum.total())


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
