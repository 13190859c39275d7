"""actorkit: a node that starts jobs, with the default settings. ``actorkit worker`` loads the steps from here."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import actorkit
from actorkit import ActorSystem, Workers, step
from actorkit.workers.listing import read_pool
from bench.compare.programs.harness import serve
from bench.compare.programs.job_queue import JobControl, JobQueue, report_start

pool = Workers("compare")


@step(on=pool)
async def empty(number: int) -> int:
    return report_start(number)


@step(on=pool)
async def endless(number: int) -> None:
    report_start(number)
    await asyncio.Event().wait()


@dataclass(kw_only=True)
class Node(JobQueue):
    system: ActorSystem


class NodeControl(JobControl):
    """Adds the requests for killing a worker."""

    _queue: Node

    async def start_endless(self) -> int:
        """Returns the number of a job that has started and never ends."""
        number, started = self._new_number(), self._started
        await self._queue.system.get(endless, str(number)).start(number)
        await self._until_started(started + 1)
        return number

    async def second_start_s(self, number: int) -> float:
        """Returns the time at which the endless job starts again, and cancels the job."""
        while self._starts[number] < 2:
            await self._room.acquire()
        await self._queue.system.get(endless, str(number)).cancel()
        return self._last_start_s


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Node]:
    async with ActorSystem(database, listen="127.0.0.1:0") as system:

        async def enqueue(number: int) -> None:
            await system.get(empty, str(number)).start(number)

        async def has_unfinished() -> bool:
            status = await read_pool(system.store, pool.name)
            return status.running + status.waiting > 0

        async def succeeded() -> list[int]:
            return [int(run.id) async for run in system.runs(empty.job, phase="done")]

        yield Node(enqueue, has_unfinished, succeeded, ["asyncpg"], {"actorkit": actorkit.__version__}, system=system)


if __name__ == "__main__":
    serve(start, run=actorkit.run, front_end=None, control=NodeControl)
