"""actorkit: a workflow of three steps, with the default settings."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import actorkit
from actorkit import ActorSystem, Run, step, workflow
from bench.compare.programs.harness import Program, serve


@step
async def plus_one(number: int) -> int:
    return number + 1


@workflow
async def three_steps(run: Run, number: int) -> int:
    return await plus_one(await plus_one(await plus_one(number)))


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    async with ActorSystem(database) as system:

        async def call(key: int, number: int) -> None:
            assert await system.get(three_steps, str(key))(number) == number + 3

        async def stored() -> dict[int, int]:
            return {int(run.id): 1 async for run in system.runs(three_steps, phase="done")}

        yield Program(
            call,
            stored,
            versions={"actorkit": actorkit.__version__},
            packages=["asyncpg"],
            settings={},
        )


if __name__ == "__main__":
    serve(start, run=actorkit.run)
