"""The fastest form of a row lock: one SQL statement decides, changes the row and inserts the reservation."""

import uuid

import asyncpg

from bench.compare.programs import row_locks
from bench.compare.programs.harness import SoldOut, serve


async def take(connection: asyncpg.Connection, key: int, units: int, request: str | None) -> str:
    reservation = await connection.fetchval(row_locks.TAKE, key, units, uuid.uuid4(), request)
    if reservation is None:
        raise SoldOut
    return str(reservation)


if __name__ == "__main__":
    serve(lambda database: row_locks.start(database, take))
