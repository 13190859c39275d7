"""How long does a workflow of three steps take at light load, with a synchronous standby 2 ms away?

Runs begin at random times. The floor makes four bare inserts at the same rate, one after another: one for the run's
start, and one for each step. Each series of inserts has a connection of its own. All servers share the machine.
"""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

import asyncpg

import actorkit
from actorkit import ActorSystem
from bench.compare.processes import Postgres, scratch
from bench.compare.programs.actorkit_workflows import three_steps
from bench.compare.service.standby import Standby
from bench.measure import interleaved, result

STANDBY_MS = 2.0
RUNS_PER_S = 75
RUNS = 150
ROUNDS = 5
COMMITS = 4
TARGET = 1.5


async def _median_ms(work: Callable[[], Awaitable[object]]) -> float:
    async def timed_s() -> float:
        await asyncio.sleep(random.uniform(0, RUNS / RUNS_PER_S))
        begin_s = time.perf_counter()
        await work()
        return time.perf_counter() - begin_s

    return median(await asyncio.gather(*(timed_s() for _ in range(RUNS)))) * 1e3


async def _measure(database: str) -> dict[str, Any]:
    async with ActorSystem(database) as system, asyncpg.create_pool(database, min_size=16, max_size=16) as pool:
        await pool.execute("CREATE TABLE floor(run uuid, step integer, PRIMARY KEY (run, step))")

        async def ours() -> None:
            assert await system.get(three_steps, str(uuid4()))(0) == 3

        async def inserts() -> None:
            run = uuid4()
            async with pool.acquire() as connection:
                for step in range(COMMITS):
                    await connection.execute("INSERT INTO floor VALUES ($1, $2)", run, step)

        figures = await interleaved(lambda: _median_ms(ours), lambda: _median_ms(inserts), rounds=ROUNDS)
    question = f"latency of a workflow of three steps, {RUNS_PER_S} a second, with a standby, against four inserts"
    return result(question, "ms", *figures, target=TARGET, at_most=True)


def run() -> dict[str, Any]:
    with scratch(Path("/var/tmp")) as directory:
        postgres = Postgres(directory / "postgres")
        standby = Standby(postgres, directory / "standby")
        with postgres, standby.following(STANDBY_MS):
            return actorkit.run(_measure(postgres.new_database()))
