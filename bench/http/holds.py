"""What holds cost in the capacity service, and how soon many that expire together are free.

    git worktree add ../before COMMIT
    python -m bench.http.holds --against ../before

Each measurement uses one node, on a temporary PostgreSQL server. CPU times are the node's.
"""

import asyncio
import json
import math
import os
import sys
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import click
import psutil  # type: ignore[import-untyped]

import actorkit
from bench.http.sale_client import Backend, post
from bench.http.sale_cluster import ROOT
from bench.http.servers import CONNECTIONS, START_MAX_S
from bench.processes import free_port, percentiles
from tests.support.postgres import running_server

POOLS = 1_000
CAPACITY = 1_000_000_000
BATCH = 200
HELD_UNITS = 1_000
"""The size of each expiring hold. The sale takes single units, so a pool's total shows whether any hold is left."""
FREE_MAX_S = 120


class Service:
    """A node of the capacity service, and a client of it."""

    def __init__(self, pid: int, port: int) -> None:
        self.backend = Backend(port)
        self._process = psutil.Process(pid)

    @property
    def cpu_s(self) -> float:
        times = self._process.cpu_times()
        return float(times.user + times.system)

    async def call(self, name: str, **body: Any) -> Any:
        answer = await self.backend.send(post(f"/rpc/{name}", body))
        if answer.status != 200:
            raise RuntimeError(f"/rpc/{name} was answered with {answer.status}: {answer.body!r}")
        return json.loads(answer.body)

    async def reserve_twice(self, number: int) -> None:
        await self.call("reserve", pool_id=f"p{number % POOLS}")
        await self.call("reserve", pool_id=f"p{number % POOLS}")

    async def hold_and_confirm(self, number: int) -> None:
        hold = await self.call("reserve", pool_id=f"p{number % POOLS}", hold_s=600)
        await self.call("confirm", reservation_id=hold["reservation_id"])


async def _for_each(numbers: Iterable[int], work: Callable[[int], Awaitable[Any]], clients: int = CONNECTIONS) -> None:
    left = iter(numbers)

    async def client() -> None:
        for number in left:
            await work(number)

    await asyncio.gather(*(client() for _ in range(clients)))


@asynccontextmanager
async def _serving(tree: Path, journal: str, pools: int = POOLS) -> AsyncGenerator[Service]:
    port = free_port()
    command = [sys.executable, "-m", "examples.capacity_service", "node", "--journal", journal]
    command += ["--http", f"127.0.0.1:{port}", "--operations", "127.0.0.1:0"]
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    process = await asyncio.create_subprocess_exec(*command, cwd=tree, env=environment, stdout=sys.stderr)
    try:
        service = Service(process.pid, port)
        async with asyncio.timeout(START_MAX_S):
            while not await service.backend.check():
                await asyncio.sleep(0.05)
        await _for_each(range(pools), lambda number: service.call("pools", pool_id=f"p{number}", capacity=CAPACITY))
        yield service
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def compare_cpu(new_journal: Callable[[], str], against: Path | None, pairs: int, rounds: int) -> None:
    """Print the CPU time for a pair of requests. Each case has its own node, and the cases are interleaved."""
    cases = {"plain": (ROOT, Service.reserve_twice), "hold and confirm": (ROOT, Service.hold_and_confirm)}
    if against is not None:
        cases["plain before"] = against, Service.reserve_twice
    spent_us: dict[str, list[float]] = {name: [] for name in cases}
    async with AsyncExitStack() as stack:
        services = [await stack.enter_async_context(_serving(tree, new_journal())) for tree, _ in cases.values()]
        for turn in range(rounds + 1):
            for service, (name, (_, work)) in zip(services, cases.items(), strict=True):
                began_s = service.cpu_s
                await _for_each(range(pairs), partial(work, service))
                if turn:  # The first round warms up.
                    spent_us[name].append((service.cpu_s - began_s) / pairs * 1e6)
    for name, baseline in (("hold and confirm", "plain"), ("plain", "plain before")):
        if baseline in cases:
            ratios = [ours / theirs for ours, theirs in zip(spent_us[name], spent_us[baseline], strict=True)]
            print(
                f"{name} / {baseline}: {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f}); "
                f"{median(spent_us[name]):.0f} / {median(spent_us[baseline]):.0f} µs for two requests"
            )


class Sale:
    """Customers who reserve one unit and release it. They arrive at a fixed rate, however slow the answers are."""

    def __init__(self, service: Service, pools: int) -> None:
        self.statuses = Counter[int]()
        self.latencies_s: list[float] = []
        self.is_over = False
        self._service = service
        self._pools = pools

    async def run(self, requests_per_s: int) -> None:
        began_s = time.monotonic()
        number = 0
        async with asyncio.TaskGroup() as customers:
            while not self.is_over:
                customers.create_task(self._buy(f"p{number % self._pools}", f"sale-{number}"))
                number += 1
                await asyncio.sleep(began_s + 2 * number / requests_per_s - time.monotonic())

    async def _buy(self, pool_id: str, part: str) -> None:
        if await self._send("/rpc/reserve", pool_id=pool_id, reservation_id=part):
            await self._send("/rpc/release", reservation_id=f"{pool_id}~{part}")

    async def _send(self, path: str, **body: str) -> bool:
        began_s = time.monotonic()
        answer = await self._service.backend.send(post(path, body))
        self.latencies_s.append(time.monotonic() - began_s)
        self.statuses[answer.status] += 1
        return answer.status == 200


async def _hold_until(service: Service, due_s: float, holds: int, pools: int) -> list[float]:
    """Make holds that expire in the second after ``due_s``, and return their expiry times."""
    expiries_s: list[float] = []

    async def hold(first: int) -> None:
        hold_s = math.ceil(due_s - time.time())
        if hold_s < 2:
            raise click.ClickException(f"Only {first:,} holds were made before they were due. Raise --prepare-s.")
        numbers = range(first, min(first + BATCH, holds))
        items = [{"pool_id": f"p{number % pools}", "quantity": HELD_UNITS, "hold_s": hold_s} for number in numbers]
        for result in (await service.call("reserve-each", reservations=items))["results"]:
            if result["status"] != 200:
                raise RuntimeError(f"A hold has failed: {result}")
            expiries_s.append(datetime.fromisoformat(result["body"]["expires_at"]).timestamp())

    await _for_each(range(0, holds, BATCH), hold, clients=3)
    return expiries_s


async def _all_free(service: Service, pools: int) -> None:
    """Wait until availability shows no hold. It asks for a few pools at a time, so that the polls cost little."""
    async with asyncio.timeout(FREE_MAX_S):
        for first in range(0, pools, 500):
            ids = [f"p{number}" for number in range(first, min(first + 500, pools))]
            request = post("/rpc/availability", {"pool_ids": ids, "min_remaining": CAPACITY - HELD_UNITS + 1})
            while (await service.backend.send(request)).body.count(b'"pool_id"') < len(ids):
                await asyncio.sleep(0.1)


async def expire_together(journal: str, holds: int, pools: int, prepare_s: float, rate: int) -> None:
    """Print the time from the first expiry until all holds are free, and how the sale in the same pools went."""
    async with _serving(ROOT, journal, pools) as service:
        due_s = time.time() + prepare_s
        expiries_s = await _hold_until(service, due_s, holds, pools)
        await asyncio.sleep(due_s - 1 - time.time())
        began_cpu_s = service.cpu_s
        sale = Sale(service, pools)
        selling = asyncio.create_task(sale.run(rate))
        await _all_free(service, pools)
        free_s = time.time() - min(expiries_s)
        sale.is_over = True
        await selling
        latencies = ", ".join(f"{name} {value * 1e3:.0f} ms" for name, value in percentiles(sale.latencies_s).items())
        print(
            f"{holds:,} holds in {pools:,} pools, due within {max(expiries_s) - min(expiries_s):.1f} s: "
            f"free after {free_s:.1f} s, with {service.cpu_s - began_cpu_s:.1f} s of CPU. "
            f"The sale's statuses: {dict(sale.statuses)}; {latencies}"
        )


@click.command(context_settings={"show_default": True})
@click.option("--against", type=click.Path(exists=True, resolve_path=True, path_type=Path), help="Another checkout.")
@click.option("--rounds", type=click.IntRange(0), default=5, help="Rounds of the CPU comparison; 0 skips it.")
@click.option("--pairs", type=click.IntRange(100), default=1_500, help="Pairs of requests in each round.")
@click.option("--holds", type=click.IntRange(0, 900_000), default=100_000, help="Holds that expire; 0 skips that.")
@click.option("--pools", type=click.IntRange(1), multiple=True, default=(1, POOLS), help="The pools of those holds.")
@click.option("--prepare-s", type=click.FloatRange(3), default=50.0, help="The time for making those holds.")
@click.option("--rate", type=click.IntRange(1), default=500, help="The sale's requests per second.")
def main(
    against: Path | None, rounds: int, pairs: int, holds: int, pools: tuple[int, ...], prepare_s: float, rate: int
) -> None:
    """Measure the CPU time of holds, and a mass expiry beside a sale."""
    with running_server() as server:

        def new_journal() -> str:
            return f"{server.url}&schema={server.new_schema()}"

        if rounds:
            actorkit.run(compare_cpu(new_journal, against, pairs, rounds))
        if holds:
            for count in pools:
                actorkit.run(expire_together(new_journal(), holds, count, prepare_s, rate))


if __name__ == "__main__":
    main()
