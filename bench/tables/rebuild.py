"""A table of five million events is made anew, in a process apart. How much memory, how right is its bar, and what does
it cost those who write meanwhile?

*The bar* of ``actorkit projection wait`` estimates by the speed so far; here the same is done once a second, from a
tenth on, and compared with what it took. *Memory* is compared from a third on, when caches are full. *The writers* have
one core and the rebuild another; it is held up and let go in turns.
"""

import asyncio
import json
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import sqlalchemy as sa

import actorkit
from actorkit import ActorSystem
from actorkit.projection import Projections
from actorkit.projection.database.kept import CURSOR
from bench.commands.durable_commands import ENTITIES, commands
from bench.measure import interleaved, resident_mib, result, scratch
from bench.pools import Counter
from bench.tables.tables import Occupancy, write

EVENTS, STOCKS = 5_000_000, 100_000
ROUNDS = 3
MEMORY_BOUND_MIB = 20.0
"""By so much it may grow from a third to the end."""
ESTIMATE_S = 600.0


async def _rebuild(journal: str, database: str) -> list[tuple[float, int, float]]:
    """Each second: the time, how many events were taken, and the process' memory."""
    taken, seen = sa.select(sa.func.sum(CURSOR.c.position)), list[tuple[float, int, float]]()
    async with Projections(journal, database, [Occupancy]) as projections:
        while not seen or seen[-1][1] < EVENTS:
            async with projections.engine.connect() as db:
                done = (await db.execute(taken)).scalar() or 0
            seen.append((time.perf_counter(), int(done), resident_mib()))
            await asyncio.sleep(1.0)
    return seen


def _in_process(journal: str, database: str, core: int, answer: Connection) -> None:
    os.sched_setaffinity(0, {core})
    answer.send(actorkit.run(_rebuild(journal, database)))


def _error(seen: list[tuple[float, int, float]]) -> float:
    """By how much of the whole time the bar was wrong, at worst, from a tenth on."""
    begin_s, _, _ = seen[0]
    end_s = seen[-1][0]
    worst = 0.0
    for at_s, done, _ in seen:
        if 0.1 * EVENTS < done < EVENTS:
            since_s, before, _ = next(each for each in seen if each[0] >= at_s - ESTIMATE_S)
            left_s = (EVENTS - done) * (at_s - since_s) / max(1, done - before)
            worst = max(worst, abs(left_s - (end_s - at_s)) / (end_s - begin_s))
    return worst


@contextmanager
def _rebuilding(journal: str, database: str) -> Iterator[tuple[int, Connection]]:
    context = get_context("spawn")
    answer, other = context.Pipe()
    process = context.Process(target=_in_process, args=(journal, database, 1, other))
    process.start()
    try:
        assert process.pid is not None
        yield process.pid, answer
    finally:
        process.kill()
        process.join()


async def _beside_writers(directory: Path, journal: str) -> dict[str, Any]:
    with _rebuilding(journal, f"sqlite:///{directory}/beside.db") as (rebuild, answer):
        async with ActorSystem(f"sqlite:///{directory}/live.db") as system:
            entities = [system.get(Counter, str(number)) for number in range(ENTITIES)]

            async def alone() -> float:
                os.kill(rebuild, signal.SIGSTOP)
                return await commands(entities)

            async def beside() -> float:
                os.kill(rebuild, signal.SIGCONT)
                return await commands(entities)

            measured = await interleaved(beside, alone, rounds=ROUNDS)
        assert not answer.poll(), "the rebuild has ended too early"
    return result("durable commands while a table is made anew on another core", "1/s", *measured, target=0.9)


def run() -> list[dict[str, Any]]:
    """All three questions."""
    with scratch() as directory:
        journal = f"sqlite:///{directory}/stocks.db"
        asyncio.run(write(directory / "stocks.db", EVENTS, STOCKS))
        with _rebuilding(journal, f"sqlite:///{directory}/tables.db") as (_, answer):
            seen: list[tuple[float, int, float]] = answer.recv()
        rate = EVENTS / (seen[-1][0] - seen[0][0])
        grown = seen[-1][2] - next(memory for _, done, memory in seen if 3 * done > EVENTS)
        os.sched_setaffinity(0, {0})
        what = f"a table of {EVENTS:,} events"
        return [
            result(
                f"{what}: memory that its rebuild gains",
                "MiB",
                [max(grown, 0.1)],
                [MEMORY_BOUND_MIB],
                target=1.0,
                at_most=True,
                resident_mib=seen[-1][2],
                per_second=rate,
            ),
            result(f"{what}: error of the bar", "of all", [_error(seen)], [0.1], target=1.0, at_most=True),
            actorkit.run(_beside_writers(directory, journal)),
        ]


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
