"""What do partitions cost? ``python -m bench.postgres.partitions [OPERATION]...``

One node calls 1,000 entities with 1,000 operations in flight. The server has no standby, and its tables fit in memory.
The server's CPU time is that of all PostgreSQL processes, and the node's includes the callers.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from statistics import median

import asyncpg
import click

import actorkit
from actorkit import ActorSystem
from actorkit.logs import configure
from bench.pools import Counter
from bench.postgres.workloads import ENTITIES, IN_FLIGHT, WORKLOADS, Operation, server_cpu_s
from examples.wallet.domain import Wallet
from tests.support.partitions import create_journal, schema_urls
from tests.support.postgres import PostgresServer, running_server

ROUNDS = 3
ROUND_S = 5.0
"""Long enough for two sweeps of receipts and decisions."""
_numbers = count()


@asynccontextmanager
async def _node(urls: list[str]) -> AsyncIterator[ActorSystem]:
    async with ActorSystem(urls[0] if len(urls) == 1 else create_journal(urls), entities=[Counter, Wallet]) as system:
        await system.served()
        await asyncio.gather(*(system.get(Wallet, f"e{number}").deposit(100_000) for number in range(ENTITIES)))
        yield system


async def _load(system: ActorSystem, operation: Operation, seconds: float, in_flight: int = IN_FLIGHT) -> int:
    """Run operations for some time, wait for all the work that follows from them, and return their number."""
    first, until_s = next(_numbers), time.monotonic() + seconds

    async def caller() -> None:
        while time.monotonic() < until_s:
            await operation(system, next(_numbers))

    await asyncio.gather(*(caller() for _ in range(in_flight)))
    store = system.store
    while (await store.browser.backlog(0)).messages:
        await asyncio.sleep(0.1)
    if store.router is not None:
        await store.router.sweep()
    return next(_numbers) - first - 1


async def _costs(server: PostgresServer, operation: Operation, partitions: int, in_flight: int) -> list[float]:
    admin = await asyncpg.connect(server.url)

    async def counters() -> list[float]:
        wal = await admin.fetchval("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint")
        return [server_cpu_s(server) * 1e6, time.process_time() * 1e6, wal]

    await admin.execute("CHECKPOINT")
    async with _node(schema_urls(server, partitions)) as system:
        # Under full load, opening and preparing the connections to many partitions can exceed a call's deadline.
        for callers in (in_flight // 20 + 1, in_flight):
            await _load(system, operation, 1, callers)
        before, done, after = await counters(), await _load(system, operation, ROUND_S, in_flight), await counters()
    await admin.close()
    return [(new - old) / done for old, new in zip(before, after, strict=True)]


@click.command()
@click.option("--partitions", default=8)
@click.option("--in-flight", default=IN_FLIGHT)
@click.argument("names", nargs=-1, type=click.Choice(list(WORKLOADS)))
def main(partitions: int, in_flight: int, names: tuple[str, ...]) -> None:
    """Compare one database with partitions on the same server. Print the medians of interleaved rounds."""
    configure(level="critical")
    print("| | server CPU, µs | node CPU, µs | WAL, bytes | ratio of all CPU |\n" + "| --- " * 5 + "|")
    for name in names or WORKLOADS:
        with running_server() as server:
            rounds = [
                [actorkit.run(_costs(server, WORKLOADS[name], each, in_flight)) for each in (1, partitions)]
                for _ in range(ROUNDS)
            ]
        cells = [" and ".join(f"{median(each[side][n] for each in rounds):,.0f}" for side in (0, 1)) for n in range(3)]
        ratio = median(sum(many[:2]) / sum(one[:2]) for one, many in rounds)
        print(f"| {name} | {' | '.join(cells)} | {ratio:.2f} |", flush=True)


if __name__ == "__main__":
    main()
