"""The fastest form of a row lock: one SQL statement decides, changes the row and inserts the reservation."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import asyncpg

from bench.compare.programs.harness import ENTITIES, STOCK, Program, SoldOut, serve

CONNECTIONS = 10
TABLES = f"""
CREATE TABLE IF NOT EXISTS stock(id int PRIMARY KEY, free bigint NOT NULL);
CREATE TABLE IF NOT EXISTS reservation(id uuid PRIMARY KEY, stock int NOT NULL, units bigint NOT NULL, request text);
CREATE UNIQUE INDEX IF NOT EXISTS reservation_request ON reservation(stock, request) WHERE request IS NOT NULL;
INSERT INTO stock SELECT generate_series(0, {ENTITIES - 1}), {STOCK} ON CONFLICT DO NOTHING;
"""
TAKE = """
WITH taken AS (UPDATE stock SET free = free - $2 WHERE id = $1 AND free >= $2 RETURNING id)
INSERT INTO reservation SELECT $3, id, $2, $4 FROM taken RETURNING id
"""
EARLIER = "SELECT id FROM reservation WHERE stock = $1 AND request = $2"


async def take(connection: asyncpg.Connection, key: int, units: int, request: str | None) -> str:
    reservation = await connection.fetchval(TAKE, key, units, uuid.uuid4(), request)
    if reservation is None:
        raise SoldOut
    return str(reservation)


async def no_reset(connection: asyncpg.Connection) -> None:
    """Saves the pool a round trip per command: the program changes no session state."""


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    async with asyncpg.create_pool(database, min_size=CONNECTIONS, max_size=CONNECTIONS, reset=no_reset) as pool:
        await pool.execute(TABLES)
        in_order = asyncio.Semaphore(CONNECTIONS)  # The pool alone lets newcomers overtake the callers that wait.

        async def call(key: int, units: int, request: str | None = None) -> str:
            async with in_order, pool.acquire() as connection:
                try:
                    return await take(connection, key, units, request)
                except asyncpg.UniqueViolationError, SoldOut:
                    if earlier := await connection.fetchval(EARLIER, key, request):
                        return str(earlier)
                    raise

        async def stored() -> dict[int, int]:
            return dict(await pool.fetch("SELECT stock, count(*) FROM reservation GROUP BY stock"))

        yield Program(call, stored, keyed_call=call, packages=["asyncpg"], settings={"connections": CONNECTIONS})


if __name__ == "__main__":
    serve(start)
