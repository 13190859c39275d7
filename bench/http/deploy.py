"""Does a rolling deploy fail no request, at a load that the remaining nodes can carry?

``bench/README.md`` has the method. The nodes, the balancer and the kinds of request are those of ``sale``.
"""

import asyncio
import gc
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import click

import actorkit
from bench.http.sale_client import Backend, Balancer, get
from bench.http.sale_cluster import NEXT_RELEASE, RELEASE, ROOT, Node, create_pools, prepare_for_nodes
from bench.http.sale_load import KINDS, STATUS_NAMES, SteadyLoad
from bench.measure import RESULTS
from bench.processes import percentiles
from bench.quota import cpu_quota, cpu_s
from examples.capacity_service.http.requests import ITEMS_MAX
from tests.support.postgres import running_server
from tests.support.waiting import until

SHARE_OF_PEAK = 0.7
PEAKS_RATIO_MAX = 1.15
OVERLOAD = 3
WARM_UP = 3
DEADLINE_S = 5.0
PATIENCE_S = 300.0
"""The longest wait for the set-up, a start or a stop."""
ANSWERED = (200, 409)
EXIT_STATUSES = {"passed": 0, "failed": 1, "void": 3}


class Plan(NamedTuple):
    cores: float
    pools: int
    hot_reservations: int
    rate: float | None
    peak_s: float
    steady_s: float
    changed_view: bool
    overload_s: float
    checkout: Path
    logs: Path


class Peak(NamedTuple):
    rate: float
    request_cpu_s: float


def verdict(peak_before: float, peak_after: float, failed: int) -> str:
    lower, higher = sorted((peak_before, peak_after))
    if higher > PEAKS_RATIO_MAX * lower:
        return "void"
    if failed:
        return "failed"
    return "passed"


class Deploy:
    def __init__(self, plan: Plan, journal: str, limit: Callable[[int], None]) -> None:
        self._plan = plan
        self._journal = journal
        self._limit = limit
        self._program = RELEASE
        nodes = [Node(f"n{number}", plan.logs, plan.checkout) for number in (1, 2, 3)]
        self._backends = {node: Backend(node.port) for node in nodes}
        self._remaining = nodes[:2]
        self._third = nodes[2]
        self._load = SteadyLoad(Balancer(list(self._backends.values())), plan.pools)

    async def run(self) -> str:
        """Print the figures, and return the verdict."""
        watchers = [asyncio.create_task(backend.watch()) for backend in self._backends.values()]
        try:
            return await self._run()
        finally:
            for watcher in watchers:
                watcher.cancel()
            await asyncio.gather(*(node.kill() for node in self._backends))

    async def _run(self) -> str:
        async with asyncio.timeout(PATIENCE_S):
            await create_pools(self._journal, self._load.ledger, self._plan.hot_reservations)
        if self._plan.rate is None:
            outcome = await self._run_near_peak()
        else:
            outcome = await self._run_at(self._plan.rate)
        problems = await self._load.finish()
        if problems:
            raise RuntimeError(" ".join(problems))
        return outcome

    async def _run_at(self, rate: float) -> str:
        await asyncio.gather(*map(self._start, self._backends))
        await self._offer(rate, asyncio.sleep(WARM_UP * self._plan.steady_s))
        began_s = self._load.now_s()
        await self._offer(rate, self._deploy())
        if self._report_load(began_s):
            return "failed"
        return "passed"

    async def _run_near_peak(self) -> str:
        await asyncio.gather(*map(self._start, self._remaining))
        # The first requests activate the pools, and would lower the peak.
        await self._load.closed_loop(WARM_UP * self._plan.steady_s)
        before = await self._peak("before")
        await self._start(self._third)

        began_s = self._load.now_s()
        await self._offer(SHARE_OF_PEAK * before.rate, self._deploy())
        failed = self._report_load(began_s)

        await self._stop(self._third)
        after = await self._peak("after")
        if self._plan.overload_s:
            await self._overload(after)
        return verdict(before.rate, after.rate, failed)

    def _say(self, text: str) -> None:
        print(f"{self._load.now_s():5.0f} s  {text}", flush=True)

    async def _start(self, node: Node) -> None:
        backend = self._backends[node]

        def is_running() -> bool:
            if not node.is_running:
                raise RuntimeError(f"Node {node.name} has exited. See {node.log}.")
            return True

        async def listens() -> bool:
            return is_running() and (await backend.send(get("/health/live"))).status == 200

        await node.start(self._journal, self._program)
        # The imports serve no request, and the quota would only stretch them.
        await until(listens, f"{node.name} listens", within_s=PATIENCE_S)
        self._limit(node.pid)
        await until(lambda: is_running() and backend.is_ready, f"{node.name} is ready", within_s=PATIENCE_S)
        self._say(f"{node.name} is ready")

    async def _stop(self, node: Node) -> None:
        async with asyncio.timeout(PATIENCE_S):
            status = await node.stop()
        self._backends[node].is_ready = False
        if status != 0:
            raise RuntimeError(f"Node {node.name} exited with status {status} on SIGTERM. See {node.log}.")
        self._say(f"{node.name} has stopped")

    async def _deploy(self) -> None:
        await asyncio.sleep(self._plan.steady_s)
        self._say("the deploy begins")
        if self._plan.changed_view:
            self._program = NEXT_RELEASE
        for node in self._backends:
            await self._stop(node)
            await self._start(node)
        await asyncio.sleep(self._plan.steady_s)

    def _cpu_s(self) -> float:
        return sum(cpu_s(node.pid) for node in self._remaining)

    async def _peak(self, when: str) -> Peak:
        await self._load.closed_loop(self._plan.steady_s)
        began_s = self._load.now_s()
        began_cpu_s = self._cpu_s()
        rate = await self._load.closed_loop(self._plan.peak_s)
        cores = (self._cpu_s() - began_cpu_s) / (self._load.now_s() - began_s)
        if not rate:
            raise RuntimeError(f"The nodes have served no request. See {self._plan.logs}.")
        used = cores / len(self._remaining) / self._plan.cores
        self._say(f"peak of two nodes {when}: {rate:,.0f} requests/s, with {used:.0%} of their quota")
        return Peak(rate, cores / rate)

    async def _offer(self, rate: float, during: Awaitable[None]) -> None:
        """Start requests on a fixed schedule, and then wait for the last answers."""
        self._load.rate = rate
        loading = asyncio.create_task(self._load.open_loop())
        try:
            await during
            if loading.done():
                loading.result()
        finally:
            loading.cancel()
        await self._load.drain()

    def _report_load(self, began_s: float) -> int:
        """Return the number of failed requests."""
        requests = self._load.requests.since(began_s)
        failed = [each for each in requests if each["status"] not in ANSWERED]
        self._say(f"at {self._load.rate:,.0f} requests/s, {len(failed):,} of {len(requests):,} failed")
        if failed:
            due_s = [each["due_s"] for each in failed]
            self._say(f"  between {min(due_s):.0f} and {max(due_s):.0f} s: {_statuses(failed)}")
        times_s = {
            "latency": [each["ended_s"] - each["due_s"] for each in requests],
            "reported age of the view": [each["age_s"] for each in self._load.ages.since(began_s)],
            "generator late": [each["late_s"] for each in self._load.lateness.since(began_s)],
        }
        for name, values_s in times_s.items():
            self._say(f"  {name}: " + ", ".join(f"{part} {s:.2f} s" for part, s in percentiles(values_s).items()))
        return len(failed)

    async def _overload(self, peak: Peak) -> None:
        """The figures come from the second half, because the first fills the queues."""
        half_s = self._plan.overload_s / 2
        marks: list[tuple[float, float]] = []

        async def mark_halves() -> None:
            for _ in range(2):
                await asyncio.sleep(half_s)
                marks.append((self._load.now_s(), self._cpu_s()))

        await self._offer(OVERLOAD * peak.rate, mark_halves())
        (began_s, began_cpu_s), (ended_s, ended_cpu_s) = marks
        ended = [each for each in self._load.requests.since(0) if began_s <= each["ended_s"] < ended_s]
        served = [each for each in ended if each["status"] in ANSWERED]
        in_time = sum(each["ended_s"] - each["due_s"] <= DEADLINE_S for each in served)
        goodput = in_time / (ended_s - began_s) / peak.rate
        self._say(f"at {OVERLOAD} times the peak, goodput is {goodput:.0%} of the peak; {_statuses(ended)}")
        # The kinds differ in cost, so goodput also depends on which of them are refused.
        for number, kind in enumerate(KINDS):
            answers = [each["status"] in ANSWERED for each in ended if each["kind"] == number]
            if answers:
                self._say(f"  {kind}: {sum(answers) / len(answers):.0%} served")
        refused = sum(each["status"] == 429 for each in ended)
        if refused:
            refusal_s = (ended_cpu_s - began_cpu_s - len(served) * peak.request_cpu_s) / refused
            self._say(
                f"  CPU: {peak.request_cpu_s * 1000:.2f} ms for a request at the peak, which leaves "
                f"{refusal_s * 1000:.2f} ms for a refusal ({refusal_s / peak.request_cpu_s:.2f})"
            )


def _statuses(requests: list[dict[str, float]]) -> str:
    counts = Counter(int(each["status"]) for each in requests)
    return ", ".join(f"{STATUS_NAMES.get(status, status)}: {times:,}" for status, times in sorted(counts.items()))


_POSITIVE = click.FloatRange(0, min_open=True)
_CHECKOUT = click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path)


@click.command(context_settings={"show_default": True})
@click.option("--cores", type=_POSITIVE, default=0.25, help="The CPU quota of each node.")
@click.option("--pools", type=click.IntRange(ITEMS_MAX), default=2_000, help="The number of hotel nights.")
@click.option("--hot-reservations", type=click.IntRange(0), default=20_000, help="Those of the hot pool at the start.")
@click.option("--rate", type=_POSITIVE, help="Offer so many requests a second, and measure no peak.")
@click.option("--peak-s", type=_POSITIVE, default=30.0, help="The length of each measurement of the peak.")
@click.option("--steady-s", type=_POSITIVE, default=15.0, help="The load before each peak, and around the deploy.")
@click.option("--changed-view", is_flag=True, help="Deploy a release that can use neither the snapshots nor the view.")
@click.option("--overload-s", type=click.FloatRange(0), default=0.0, help="End with three times the peak for so long.")
@click.option("--checkout", type=_CHECKOUT, default=ROOT, help="The checkout from which the nodes run.")
@click.option("--logs", type=click.Path(file_okay=False, path_type=Path), default=RESULTS / "deploy")
def main(**options: Any) -> None:
    """Run a rolling deploy. Exit with status 3 if the run is void, and otherwise with 1 if a request failed."""
    plan = Plan(**options)
    if not (plan.checkout / "_actorkit_main.py").exists():
        raise click.BadParameter(f"{plan.checkout} is not a checkout of actorkit.", param_hint="--checkout")
    if plan.rate and plan.overload_s:
        raise click.UsageError("--overload-s needs the peak, which --rate does not measure. Leave out one of them.")
    plan.logs.mkdir(parents=True, exist_ok=True)
    prepare_for_nodes(plan.logs)
    with running_server() as server, cpu_quota(plan.cores) as limit:
        deploy = Deploy(plan, server.url, limit)
        gc.freeze()
        outcome = actorkit.run(deploy.run())
    print(f"Verdict: {outcome}")
    sys.exit(EXIT_STATUSES[outcome])


if __name__ == "__main__":
    main()
