"""actorkit: many workers in one process, each a client system with one in-process slot."""

import asyncio
import sys
from contextlib import AsyncExitStack

import actorkit
from actorkit import ActorSystem, Worker
from bench.compare.programs.actorkit_jobs import pool


async def work(count: int, database: str) -> None:
    async with AsyncExitStack() as stack:
        for _ in range(count):
            system = await stack.enter_async_context(ActorSystem(database, client=True, listen="127.0.0.1:0"))
            await stack.enter_async_context(Worker(system, {pool.name: 1}))
        print("serves", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    actorkit.run(work(int(sys.argv[1]), sys.argv[2]))
