"""How many durable commands a second on PostgreSQL, over 1,000 entities and on one, and how long does one alone take?

The floor inserts the very rows that the entities have just written into a table of the same shape: bare ``unnest``
batches of as many rows as a commit had, one after another, on one connection. For a command alone it is one row, in a
transaction of its own. Server and client share the machine.
"""

import time
from typing import Any

import asyncpg

import actorkit
from actorkit import ActorSystem
from bench.commands.durable_commands import COMMANDS_EACH, ENTITIES, IN_FLIGHT, ROUNDS, commands
from bench.commands.latency import median_ms
from bench.measure import interleaved, result
from bench.pools import Counter
from tests.support.postgres import PostgresServer, running_server

TARGET = 0.3
TARGET_ONE = 1.1
TARGET_ALONE = 1.5
ALONE = 300
BATCH = 500
INSERT = """INSERT INTO floor SELECT * FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[], $5::bigint[],
    $6::bigint[], $7::bytea[], $8::bytea[], $9::bytea[], $10::bytea[], $11::bytea[])"""


async def _measure(server: PostgresServer) -> list[dict[str, Any]]:
    schema = server.new_schema()
    async with ActorSystem(f"{server.url}&schema={schema}") as system:
        bare = await asyncpg.connect(server.url, server_settings={"search_path": schema})
        await bare.execute("CREATE TABLE floor (LIKE record INCLUDING ALL)")
        pools = [system.get(Counter, f"pool-{number}") for number in range(ENTITIES)]

        async def theirs() -> float:
            rows = await bare.fetch("SELECT * FROM record ORDER BY time_us DESC LIMIT $1", IN_FLIGHT * COMMANDS_EACH)
            await bare.execute("TRUNCATE floor")
            batches = [list(zip(*rows[n : n + BATCH], strict=True)) for n in range(0, len(rows), BATCH)]
            begin_s = time.perf_counter()
            for columns in batches:
                await bare.execute(INSERT, *columns[:11])
            return len(rows) / (time.perf_counter() - begin_s)

        many = await interleaved(lambda: commands(pools), theirs, rounds=ROUNDS)
        one = await interleaved(lambda: commands(pools[:1]), lambda: commands(pools), rounds=ROUNDS)
        rows = [row[:11] for row in await bare.fetch("SELECT * FROM record ORDER BY time_us DESC LIMIT $1", ALONE)]
        insert = f"INSERT INTO floor VALUES ({', '.join(f'${n}' for n in range(1, 12))})"

        async def bare_inserts() -> float:
            await bare.execute("TRUNCATE floor")
            return await median_ms([lambda row=row: bare.execute(insert, *row) for row in rows])

        alone = await interleaved(lambda: median_ms([lambda: pools[0].reserve(1)] * ALONE), bare_inserts, rounds=ROUNDS)
        await bare.close()
    on = f"{IN_FLIGHT:,} in flight, on PostgreSQL"
    return [
        result(f"durable commands, {ENTITIES:,} entities, {on}, against bare inserts", "1/s", *many, target=TARGET),
        result(f"durable commands on one entity, {on}, against {ENTITIES:,}", "1/s", *one, target=TARGET_ONE),
        result(
            "latency of a durable command on PostgreSQL, one at a time, against one bare insert",
            "ms",
            *alone,
            target=TARGET_ALONE,
            at_most=True,
        ),
    ]


def run() -> list[dict[str, Any]]:
    """The three questions."""
    with running_server() as server:
        return actorkit.run(_measure(server))
