"""How long does a node of the capacity service take until it is ready, when no other node has its view?

Each round starts a process on an empty journal, on a full one without view checkpoints, and on the same with them.
"""

from __future__ import annotations

import asyncio
import resource
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator

import click

import actorkit
from actorkit import ActorSystem, SystemSettings
from actorkit.cluster import ClusterSettings
from actorkit.journal.urls import journal_from_url
from actorkit.readmodel.recovery.checkpoint_rows import ROW_TYPE
from bench.http.servers import free_port, process
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool
from tests.support.postgres import running_server

_CALLERS = 500


async def _fill(url: str, pools: int, events: int) -> None:
    async def fill_pools(numbers: Iterator[int]) -> None:
        for number in numbers:
            pool = system.get(Pool, f"p{number}")
            await pool.change.options(deadline_s=300)(PoolChange(capacity=1_000))
            for _ in range(events - 1):
                await pool.reserve.options(deadline_s=300)(1, None)

    settings = SystemSettings(cluster=ClusterSettings(lease_s=120))
    async with ActorSystem(url, entities=[Pool], operations="", settings=settings) as system:
        numbers = iter(range(pools))
        await asyncio.gather(*(fill_pools(numbers) for _ in range(_CALLERS)))


async def _drop_checkpoints(url: str) -> None:
    store = journal_from_url(url)
    await store.open(None)
    await store.delete_snapshots(ROW_TYPE)
    await store.close()


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _start(url: str) -> tuple[float, float]:
    """Return the time until a new process is ready, and its CPU time including its stop."""
    port = free_port()
    cpu_before_s = _children_cpu_s()
    began_s = time.perf_counter()
    with process("examples.capacity_service", "node", "--http", f"127.0.0.1:{port}", "--journal", url, port=port):
        ready_s = time.perf_counter() - began_s
    return ready_s, _children_cpu_s() - cpu_before_s


@click.command()
@click.option("--pools", default=30_000)
@click.option("--events", default=19, help="The number of events of each pool.")
@click.option("--rounds", default=3)
def main(pools: int, events: int, rounds: int) -> None:
    starts: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
    with running_server() as server:
        empty = f"{server.url}&schema={server.new_schema()}"
        full = f"{server.url}&schema={server.new_schema()}"
        actorkit.run(_fill(full, pools, events))
        _start(empty)
        for _ in range(rounds):
            starts["empty"].append(_start(empty))
            actorkit.run(_drop_checkpoints(full))
            starts["without checkpoints"].append(_start(full))
            starts["with checkpoints"].append(_start(full))
    empty_s = statistics.median(ready_s for ready_s, _ in starts["empty"])
    for name, figures in starts.items():
        ready_s, cpu_s = map(statistics.median, zip(*figures, strict=True))
        click.echo(f"{name}: ready after {ready_s:.2f} s, {ready_s / empty_s:.2f} times empty; {cpu_s:.2f} s of CPU")


if __name__ == "__main__":
    main()
