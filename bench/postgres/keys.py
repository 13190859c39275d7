"""How large are the indexes of idempotency keys? ``python -m bench.postgres.keys [KEYS]``

One node sends commands with random UUIDs as keys to 1,000 entities. The indexes grow as they do in production, and are
not rebuilt before they are measured. A busy machine does not change the result.
"""

import asyncio
from uuid import uuid4

import asyncpg
import click

import actorkit
from actorkit import ActorSystem
from bench.pools import Counter
from tests.support.postgres import PostgresServer, running_server

ENTITIES = 1_000
SIZES = """
    SELECT indexrelname, pg_relation_size(indexrelid) FROM pg_stat_user_indexes
    WHERE schemaname = $1 AND relname = 'record' ORDER BY indexrelname"""


async def index_bytes(server: PostgresServer, keys_each: int) -> dict[str, float]:
    """Return the size of each index of the events, divided by the number of keys."""
    schema = server.new_schema()
    async with ActorSystem(f"{server.url}&schema={schema}", entities=[Counter]) as system:

        async def caller(number: int) -> None:
            counter = system.get(Counter, f"e{number}")
            for _ in range(keys_each):
                await counter.reserve.options(idempotency_key=str(uuid4()), deadline_s=60)(1)

        await asyncio.gather(*map(caller, range(ENTITIES)))
    admin = await asyncpg.connect(server.url)
    sizes = await admin.fetch(SIZES, schema)
    await admin.close()
    return {name: size / (keys_each * ENTITIES) for name, size in sizes}


@click.command()
@click.argument("keys", type=click.IntRange(min=ENTITIES), default=500_000)
def main(keys: int) -> None:
    """Print the bytes for each key as a Markdown table."""
    with running_server() as server:
        sizes = actorkit.run(index_bytes(server, keys // ENTITIES))
    print("| index | bytes for each key |")
    print("| --- | --- |")
    for name, size in (sizes | {"all": sum(sizes.values())}).items():
        print(f"| {name} | {size:.0f} |")


if __name__ == "__main__":
    main()
