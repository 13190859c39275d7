"""Ray: an asynchronous actor that holds all stocks, and inserts each event into PostgreSQL before it replies.

A Ray actor is a process, so one actor per stock does not fit on a small machine. Ray stores nothing itself.
"""

import asyncio
import os
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import asyncpg

from bench.compare.programs.harness import KEYS, STOCK, Program, SoldOut, serve
from bench.report.local_ray import local_ray

CONNECTIONS = 10
OPTIONS = {"max_restarts": -1, "max_task_retries": -1, "max_concurrency": 1_000, "enable_task_events": False}
TABLE = """
CREATE TABLE IF NOT EXISTS event(
    stock int, sequence bigint, reservation uuid NOT NULL, units bigint NOT NULL, request text,
    PRIMARY KEY (stock, sequence));
CREATE UNIQUE INDEX IF NOT EXISTS event_request ON event(stock, request) WHERE request IS NOT NULL;
"""
INSERT = "INSERT INTO event VALUES ($1, $2, $3, $4, $5)"
EARLIER = "SELECT reservation FROM event WHERE stock = $1 AND request = $2"


async def no_reset(connection: asyncpg.Connection) -> None:
    """Saves the pool a round trip per command: the program changes no session state."""


class Stocks:
    def __init__(self, database: str) -> None:
        self._database = database
        self._pool: asyncpg.Pool | None = None
        self._opening = asyncio.Lock()
        self._in_order = asyncio.Semaphore(CONNECTIONS)
        self._locks = [asyncio.Lock() for _ in KEYS]
        self._states: dict[int, tuple[int, int]] = {}

    async def _open(self) -> asyncpg.Pool:
        async with self._opening:
            if self._pool is None:
                self._pool = await asyncpg.create_pool(self._database, min_size=1, max_size=CONNECTIONS, reset=no_reset)
                await self._pool.execute(TABLE)
        return self._pool

    async def reserve(self, key: int, units: int, request: str | None) -> str | None:
        pool = self._pool or await self._open()
        async with self._locks[key], self._in_order:
            # The state is put back only after a commit. After a restart or an error it is read again.
            events, taken = self._states.pop(key, None) or await pool.fetchrow(
                "SELECT count(*), coalesce(sum(units), 0)::bigint FROM event WHERE stock = $1", key
            )
            if units <= STOCK - taken:
                with suppress(asyncpg.UniqueViolationError):
                    await pool.execute(INSERT, key, events, reservation := uuid.uuid4(), units, request)
                    self._states[key] = (events + 1, taken + units)
                    return reservation.hex
            earlier = await pool.fetchval(EARLIER, key, request)
            return earlier and earlier.hex

    async def stored(self) -> dict[int, int]:
        pool = await self._open()
        return dict(await pool.fetch("SELECT stock, count(*) FROM event GROUP BY stock"))

    async def pid(self) -> int:
        return os.getpid()


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    with local_ray() as ray:
        stocks = ray.remote(Stocks).options(**OPTIONS).remote(database)
        await stocks.pid.remote()

        async def call(key: int, units: int, request: str | None = None) -> str:
            reservation = await stocks.reserve.remote(key, units, request)
            if reservation is None:
                raise SoldOut
            return reservation

        yield Program(
            call,
            keyed_call=call,
            stored=stocks.stored.remote,
            victim=stocks.pid.remote,
            packages=["ray", "asyncpg"],
            settings={"connections": CONNECTIONS, **OPTIONS},
        )


if __name__ == "__main__":
    serve(start)
