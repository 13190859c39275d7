"""What do a command and a transfer cost in PostgreSQL? ``python -m bench.postgres.costs [OPERATIONS_PER_CALLER]``

One node calls 1,000 entities with 1,000 operations in flight. Each workload gets a new journal, and a first round that
is not counted. The server has no standby, and its tables and indexes fit in memory, so all figures are lower bounds.

- Server CPU: user and system time of all PostgreSQL processes. Node CPU includes the callers.
- WAL: the growth of ``pg_current_wal_insert_lsn()``. A checkpoint within the round would add full-page images.
- Stored: the growth of all tables and indexes. Tables with updates or deletes are compacted before each reading.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random

import asyncpg
import click
import psutil

import actorkit
from actorkit import ActorSystem, OutcomeUnknown, Unavailable
from bench.pools import Counter
from examples.wallet.domain import Wallet, Way, transfer
from tests.support.postgres import PostgresServer, running_server

ENTITIES = 1_000
IN_FLIGHT = 1_000
STORED = "SELECT sum(pg_total_relation_size(relid))::bigint FROM pg_stat_user_tables WHERE schemaname = $1"
COMPACT = "VACUUM FULL shard, member, due, message, run, snapshot, promise"

_random = Random(1)

Operation = Callable[[ActorSystem, int], Awaitable[object]]


def _two_ids(number: int) -> tuple[str, str]:
    """Two different entities. The pairs change from round to round."""
    return f"e{number % ENTITIES}", f"e{(number + 1 + number // ENTITIES * 37 % (ENTITIES - 1)) % ENTITIES}"


def _command(system: ActorSystem, number: int) -> Awaitable[object]:
    return system.get(Counter, _two_ids(number)[0]).reserve(1)


def _keyed(system: ActorSystem, number: int) -> Awaitable[object]:
    return system.get(Counter, _two_ids(number)[0]).reserve.options(idempotency_key=f"key-{number}")(1)


def _message(system: ActorSystem, number: int) -> Awaitable[object]:
    payer, payee = _two_ids(number)
    return system.get(Counter, payer).pass_on(1, payee)


def _transaction(system: ActorSystem, number: int) -> Awaitable[object]:
    # Neighbouring numbers would share an entity, and wait for each other in one long chain.
    payer, payee = (system.get(Counter, f"e{each}") for each in _random.sample(range(ENTITIES), 2))
    return system.atomically(payer.reserve(1), payee.reserve(1), deadline_s=60)


async def _transfer(way: Way, system: ActorSystem, number: int) -> None:
    # On a busy machine a start can miss its deadline. The same call again is the same transfer.
    for _ in range(5):
        with suppress(OutcomeUnknown, Unavailable):
            return await system.get(transfer, f"t-{number}")(*_two_ids(number), 1, way)
    raise TimeoutError(f"transfer {number} did not start")


WORKLOADS: dict[str, tuple[Operation, int]] = {
    "command": (_command, 5),
    "command with an idempotency key": (_keyed, 5),
    "transfer by message": (_message, 1),
    "transfer as a transaction": (_transaction, 1),
    "transfer as a saga": (partial(_transfer, "saga"), 1),
    "transfer by try, confirm, cancel": (partial(_transfer, "tcc"), 1),
}
"""Each operation, with a factor for its number: CPU time is counted in ticks of 10 ms, so cheap ones need more."""


def server_cpu_s(server: PostgresServer) -> float:
    postmaster = psutil.Process(int((server.data / "postmaster.pid").read_text().split()[0]))
    while True:
        try:
            living = sum(sum(child.cpu_times()[:2]) for child in postmaster.children())
        except psutil.NoSuchProcess:
            continue
        # The postmaster's four times include those of the children that have ended.
        return living + sum(postmaster.cpu_times()[:4])


async def _measure(server: PostgresServer, operation: Operation, each: int) -> list[float]:
    schema, numbers = server.new_schema(), count()
    admin = await asyncpg.connect(server.url, server_settings={"search_path": schema})
    async with ActorSystem(f"{server.url}&schema={schema}", entities=[Counter, Wallet]) as system:

        async def run(each: int) -> None:
            async def caller() -> None:
                for _ in range(each):
                    await operation(system, next(numbers))

            await asyncio.gather(*(caller() for _ in range(IN_FLIGHT)))
            while await admin.fetchval("SELECT EXISTS (SELECT FROM message)"):
                await asyncio.sleep(0.1)

        async def counters() -> list[float]:
            wal = await admin.fetchval("SELECT (pg_current_wal_insert_lsn() - '0/0')::bigint")
            writer = system.writer
            return [server_cpu_s(server) * 1e6, time.process_time() * 1e6, wal, writer.appends, writer.batches]

        async def stored() -> int:
            await admin.execute(COMPACT)
            return await admin.fetchval(STORED, schema)

        await admin.execute("CHECKPOINT")
        await asyncio.gather(*(system.get(Wallet, f"e{number}").deposit(100_000) for number in range(ENTITIES)))
        await run(1)
        stored_before, before = await stored(), await counters()
        await run(each)
        after, stored_after = await counters(), await stored()
    await admin.close()
    *costs, appends, commits = (new - old for old, new in zip(before, after, strict=True))
    return [total / (each * IN_FLIGHT) for total in (*costs, stored_after - stored_before)] + [appends / commits]


@click.command()
@click.argument("each", metavar="[OPERATIONS_PER_CALLER]", type=click.IntRange(min=1), default=10)
def main(each: int) -> None:
    """Print the costs of one operation as a Markdown table."""
    print("| | server CPU, µs | node CPU, µs | WAL, bytes | stored, bytes | appends per commit |")
    print("| --- " * 6 + "|")
    with running_server() as server:
        for name, (operation, factor) in WORKLOADS.items():
            figures = actorkit.run(_measure(server, operation, each * factor))
            print(f"| {name} | {' | '.join(f'{figure:,.0f}' for figure in figures)} |", flush=True)


if __name__ == "__main__":
    main()
