"""What do partitions cost and gain? ``python -m bench.postgres.partitions costs|nodes|scaling|freeze|idle``

``nodes`` runs a cluster of processes. The others have one node, which calls 1,000 entities with 1,000 operations in
flight.
"""

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path
from statistics import median

import asyncpg
import click

import actorkit
from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.errors import CallError
from actorkit.logs import configure
from bench.pools import Counter
from bench.postgres.costs import ENTITIES, IN_FLIGHT, WORKLOADS, Operation, server_cpu_s
from bench.processes import Process
from examples.wallet.domain import Wallet
from tests.replication.pair import Pair, running_pair
from tests.support.partitions import create_journal, schema_urls
from tests.support.postgres import PostgresServer, running_server

ROUNDS = 3
ROUND_S = 5.0
"""Long enough for two sweeps of receipts and decisions."""
WAL_BYTES_PER_S = 1_000_000
FROZEN_S = 12.0
"""Longer than the time limits for statements and commits."""
IDLE_S = 30.0
"""The period of the rarest polls."""
_SOCKET = ".s.PGSQL.5432"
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


@click.group()
def main() -> None:
    """Measure partitioned journals."""
    configure(level="critical")


@main.command()
@click.option("--partitions", default=8)
@click.option("--in-flight", default=IN_FLIGHT)
@click.argument("names", nargs=-1, type=click.Choice(list(WORKLOADS)))
def costs(partitions: int, in_flight: int, names: tuple[str, ...]) -> None:
    """Compare one database with partitions on the same server. Print the medians of interleaved rounds."""
    print("| | server CPU, µs | node CPU, µs | WAL, bytes | ratio of all CPU |\n" + "| --- " * 5 + "|")
    for name in names or WORKLOADS:
        with running_server() as server:
            rounds = [
                [actorkit.run(_costs(server, WORKLOADS[name][0], each, in_flight)) for each in (1, partitions)]
                for _ in range(ROUNDS)
            ]
        cells = [" and ".join(f"{median(each[side][n] for each in rounds):,.0f}" for side in (0, 1)) for n in range(3)]
        ratio = median(sum(many[:2]) / sum(one[:2]) for one, many in rounds)
        print(f"| {name} | {' | '.join(cells)} | {ratio:.2f} |", flush=True)


@asynccontextmanager
async def _cluster(server: PostgresServer, partitions: int, size: int) -> AsyncIterator[list[Process]]:
    urls = schema_urls(server, partitions)
    url = urls[0] if partitions == 1 else create_journal(urls)
    async with AsyncExitStack() as stack:
        members = []
        for number in range(size):
            members.append(await Process.start("bench.postgres.calling_node", url, f"node-{number}"))
            stack.push_async_callback(members[-1].kill)
        await asyncio.gather(*(member.tell("settle", size=size) for member in members))
        yield members


async def _round(server: PostgresServer, members: list[Process], callers: int, seconds: float) -> list[float]:
    """Return a command's CPU time in the server and in the nodes, and the most partitions that a node appended to."""
    before_s = server_cpu_s(server)
    loads = await asyncio.gather(*(member.tell("load", callers=callers, seconds=seconds) for member in members))
    server_s = server_cpu_s(server) - before_s
    commands = sum(load["commands"] for load in loads)
    nodes_s = sum(load["cpu_s"] for load in loads)
    return [server_s * 1e6 / commands, nodes_s * 1e6 / commands, max(load["partitions"] for load in loads)]


async def _nodes(servers: list[PostgresServer], partitions: int, size: int, callers: int, seconds: float) -> None:
    async with _cluster(servers[0], 1, size) as one, _cluster(servers[1], partitions, size) as many:
        sides = list(zip(servers, (one, many), strict=True))
        for warming in (callers // 20 + 1, callers):
            for side in sides:
                await _round(*side, warming, seconds / 2)
        rounds = [[await _round(*side, callers, seconds) for side in sides] for _ in range(ROUNDS)]
    for number, what in enumerate(("server CPU, µs", "node CPU, µs", "the most partitions that a node appends to")):
        print(f"{what}: " + " and ".join(f"{median(each[side][number] for each in rounds):,.0f}" for side in (0, 1)))
    print("ratio of all CPU in each round: " + ", ".join(f"{sum(many[:2]) / sum(one[:2]):.2f}" for one, many in rounds))


@main.command()
@click.option("--partitions", default=32)
@click.option("--size", default=8, help="The number of nodes.")
@click.option("--callers", default=200, help="The callers on each node.")
@click.option("--seconds", default=10.0, help="The length of a round.")
def nodes(partitions: int, size: int, callers: int, seconds: float) -> None:
    """Compare a command in a cluster on one database and in one on partitions, in interleaved rounds."""
    # Each cluster has its own server, so that the idle one does not count.
    with running_server() as first, running_server() as second:
        for server in (first, second):
            server.stop()
            server.options["max_connections"] = str(6 * size * partitions + 100)
            server.start()
        actorkit.run(_nodes([first, second], partitions, size, callers, seconds))


@asynccontextmanager
async def _capped(pair: Pair) -> AsyncIterator[None]:
    """Limit a primary's write bandwidth, by passing its WAL to the synchronous standby through a slow link."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        free_s = 0.0
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                free_s = max(free_s, time.monotonic()) + len(data) / WAL_BYTES_PER_S
                await asyncio.sleep(free_s - time.monotonic())
                writer.write(data)
        writer.close()

    async def link(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        from_primary, to_primary = await asyncio.open_unix_connection(pair.primary.directory / _SOCKET)
        await asyncio.gather(copy(reader, to_primary), copy(from_primary, writer))

    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / _SOCKET
        listener = await asyncio.start_unix_server(link, str(path))
        for each in (path, path.parent):
            each.chmod(0o777)
        await pair.replayed()
        pair.standby.stop()
        pair.standby.options["primary_conninfo"] = f"host={directory} user=postgres application_name=standby"
        await asyncio.to_thread(pair.standby.start)
        await pair.synchronous()
        yield
        await pair.name_standbys("")
        listener.close()


async def _scaling(pairs: list[Pair]) -> None:
    async with AsyncExitStack() as stack:
        one, many = [
            await stack.enter_async_context(_node([schema_urls(pair.primary, 1)[0] for pair in some]))
            for some in (pairs[:1], pairs)
        ]
        await asyncio.gather(*(stack.enter_async_context(_capped(pair)) for pair in pairs))
        for system in (one, many):
            standby = system.store.standby
            assert standby is not None
            await standby.require_standby(True)
        for name in ("command", "transfer by message"):
            rates: tuple[list[float], list[float]] = [], []
            for _ in range(ROUNDS):
                for system, found in zip((one, many), rates, strict=True):
                    begun_s = time.monotonic()
                    found.append(await _load(system, WORKLOADS[name][0], ROUND_S) / (time.monotonic() - begun_s))
            first, second = map(median, rates)
            print(f"{name}: {first:,.0f}/s on one server, {second:,.0f}/s on {len(pairs)}: {second / first:.2f} times")


@main.command()
def scaling() -> None:
    """Compare the throughput of one server and of four, whose write bandwidth is capped alike."""
    with ExitStack() as stack:
        actorkit.run(_scaling([stack.enter_context(running_pair()) for _ in range(4)]))


async def _freeze(healthy: PostgresServer, frozen: PostgresServer) -> None:
    async with _node(schema_urls(healthy, 3) + schema_urls(frozen, 1)) as system:
        ids = [f"e{number}" for number in range(ENTITIES)]
        spared = {id for id in ids if shard_of(f"Counter/{id}", system.store.shards) % 4 != 3}

        async def caller(id: str, until_s: float) -> float:
            """Send messages to all partitions, once a second. Return the longest time of a call."""
            longest_s = 0.0
            await asyncio.sleep(ids.index(id) / ENTITIES)
            while (begun_s := time.monotonic()) < until_s:
                with suppress(*(() if id in spared else (CallError,))):
                    await system.get(Counter, id).pass_on(1, ids[next(_numbers) * 7 % ENTITIES])
                longest_s = max(longest_s, time.monotonic() - begun_s)
                await asyncio.sleep(1)
            return longest_s if id in spared else 0.0

        for is_frozen in (False, True) * ROUNDS:
            until_s = time.monotonic() + FROZEN_S + 4
            callers = asyncio.gather(*(caller(id, until_s) for id in ids))
            await asyncio.sleep(2)
            with ExitStack() as stack:
                if is_frozen:
                    await asyncio.to_thread(stack.enter_context, frozen.frozen())
                await asyncio.sleep(FROZEN_S)
            print(f"{'with' if is_frozen else 'without'} a freeze: the slowest call took {max(await callers):.3f} s")


@main.command()
def freeze() -> None:
    """Freeze one of four partitions at 1,000 commands a second, and time the commands on the others."""
    with running_server() as healthy, running_server() as frozen:
        actorkit.run(_freeze(healthy, frozen))


async def _idle(server: PostgresServer, partitions: int) -> None:
    async with _node(schema_urls(server, partitions)):
        await asyncio.sleep(IDLE_S / 2)
        server_s, node_s = server_cpu_s(server), time.process_time()
        await asyncio.sleep(IDLE_S)
        node_s, server_s = time.process_time() - node_s, server_cpu_s(server) - server_s
    print(f"{partitions}: {node_s / IDLE_S:.1%} of a core in the node, and {server_s / IDLE_S:.1%} in the server")


@main.command()
@click.option("--partitions", default=32)
def idle(partitions: int) -> None:
    """Compare the CPU time of an idle node that owns all shards, on one database and on partitions."""
    with running_server() as server:
        server.stop()
        server.options["max_connections"] = str(6 * partitions + 100)
        server.start()
        for each in (1, partitions):
            actorkit.run(_idle(server, each))


if __name__ == "__main__":
    main()
