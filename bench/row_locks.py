"""What teams do today, on the same PostgreSQL server: a row lock for each reservation. How much faster is an entity?

*In one process*: 20 connections, each transaction locks the pool's row, looks, changes it and adds the reservation
(``SELECT … FOR UPDATE``), over 1,000 pools and on one. *Over HTTP*: the same in a FastAPI application, against the
capacity service, 64 connections each. Server and clients share the machine.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import time
import uuid
from typing import Any

import asyncpg

import actorkit
from actorkit import ActorSystem
from bench.commands.durable_commands import ENTITIES, IN_FLIGHT, commands
from bench.http.servers import CONNECTIONS, free_port, load, post, process
from bench.measure import interleaved, result
from bench.pools import Counter
from tests.postgres import PostgresServer, running_server

TARGET, TARGET_ONE, TARGET_HTTP = 8.0, 30.0, 4.0
POOL_CONNECTIONS = 20
LOCKED_S = 3.0
ROUNDS = 7
POOLS = 1_000
HTTP_S = 1.5
HTTP_ROUNDS = 19
"""Many short turns: single ones differ by a third on a machine that is shared."""

TABLES = """
CREATE TABLE pool(id text PRIMARY KEY, capacity bigint NOT NULL, reserved bigint NOT NULL);
CREATE TABLE reservation(id uuid PRIMARY KEY, pool text NOT NULL, quantity bigint NOT NULL);
"""


async def reserve(connection: Any, pool: str, quantity: int) -> tuple[str, int]:
    """One reservation by a row lock: its id, and what remains. Raises ``ValueError`` where too little does."""
    id = uuid.uuid4()
    async with connection.transaction():
        row = await connection.fetchrow("SELECT capacity, reserved FROM pool WHERE id = $1 FOR UPDATE", pool)
        remaining = row["capacity"] - row["reserved"] - quantity
        if remaining < 0:
            raise ValueError("sold out")
        await connection.execute("UPDATE pool SET reserved = reserved + $2 WHERE id = $1", pool, quantity)
        await connection.execute("INSERT INTO reservation VALUES ($1, $2, $3)", id, pool, quantity)
    return str(id), remaining


async def make_tables(url: str, schema: str) -> None:
    connection = await asyncpg.connect(url)
    await connection.execute(f"CREATE SCHEMA {schema}; SET search_path = {schema}; {TABLES}")
    await connection.executemany(
        "INSERT INTO pool VALUES ($1, 1000000000, 0)", [(f"pool-{number}",) for number in range(POOLS)]
    )
    await connection.close()


async def _in_process(server: PostgresServer) -> list[dict[str, Any]]:
    schema = server.new_schema()
    await make_tables(server.url, schema)
    locks = await asyncpg.create_pool(
        server.url,
        min_size=POOL_CONNECTIONS,
        max_size=POOL_CONNECTIONS,
        server_settings={"search_path": schema},
    )

    async def locked(pools: int) -> float:
        done, until_s = 0, time.perf_counter() + LOCKED_S

        async def caller(number: int) -> None:
            nonlocal done
            async with locks.acquire() as connection:
                while time.perf_counter() < until_s:
                    number += POOL_CONNECTIONS
                    await reserve(connection, f"pool-{number % pools}", 1)
                    done += 1

        await asyncio.gather(*map(caller, range(POOL_CONNECTIONS)))
        return done / LOCKED_S

    async with ActorSystem(f"{server.url}&schema={server.new_schema()}") as system:
        entities = [system.get(Counter, f"pool-{number}") for number in range(ENTITIES)]
        many = await interleaved(lambda: commands(entities), lambda: locked(POOLS), rounds=ROUNDS)
        one = await interleaved(lambda: commands(entities[:1]), lambda: locked(1), rounds=ROUNDS)
    await locks.close()
    against = f"{IN_FLIGHT:,} in flight on PostgreSQL, against row locks over {POOL_CONNECTIONS} connections"
    return [
        result(f"durable commands, {ENTITIES:,} entities, {against}", "1/s", *many, target=TARGET),
        result(f"durable commands on one entity, {against}", "1/s", *one, target=TARGET_ONE),
    ]


def _over_http(server: PostgresServer) -> dict[str, Any]:
    ours_port, theirs_port = free_port(), free_port()
    schema = server.new_schema()
    asyncio.run(make_tables(server.url, schema))
    pools = [f"pool-{number}" for number in range(POOLS)]
    bodies = [{"pool_id": pool, "quantity": 1} for pool in pools]
    values: list[dict[str, float]] = []
    floors: list[dict[str, float]] = []
    journal = f"{server.url}&schema={server.new_schema()}"
    with (
        process(
            *("examples.capacity_service", "node", "--http", f"127.0.0.1:{ours_port}", "--journal", journal),
            port=ours_port,
        ),
        process("bench.row_locks_app", str(theirs_port), server.url, schema, port=theirs_port),
    ):
        for pool in pools:
            post(ours_port, "/rpc/pools", {"pool_id": pool, "capacity": 1_000_000_000})
        for number in range(HTTP_ROUNDS + 1):
            value = load(ours_port, "/rpc/reserve", bodies, HTTP_S)
            floor = load(theirs_port, "/rpc/reserve", bodies, HTTP_S)
            if number:
                values.append(value)
                floors.append(floor)
    return result(
        f"reservations over HTTP on PostgreSQL, {CONNECTIONS} connections, against FastAPI with row locks",
        "1/s",
        [value["per_second"] for value in values],
        [floor["per_second"] for floor in floors],
        target=TARGET_HTTP,
        p99_ms=statistics.median(value["p99_ms"] for value in values),
        their_p99_ms=statistics.median(floor["p99_ms"] for floor in floors),
    )


def run() -> list[dict[str, Any]]:
    """In one process, and over HTTP."""
    with running_server() as server:
        return [*actorkit.run(_in_process(server)), _over_http(server)]


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
