"""Does the capacity service stay fast, fresh and exact through a long sale, a deploy, overload and failures?

``bench/README.md`` has the method. This file has the order of the phases; ``sale_load`` has the requests, and
``sale_report`` the figures and the picture.
"""

import asyncio
import gc
import sys
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import click
import msgspec

import actorkit
from actorkit._base.ids import shard_of
from actorkit.journal.urls import journal_from_url
from bench.http.sale_client import Backend, Balancer
from bench.http.sale_cluster import NEXT_RELEASE, RELEASE, WITHOUT_VIEWS, Node, create_pools, distant, prepare_for_nodes
from bench.http.sale_load import Load
from bench.http.sale_pools import HOT, SHARDS
from bench.http.sale_report import OVERLOADS, SHARE_OF_PEAK, draw, problems_of, summary
from bench.measure import RESULTS
from bench.processes import Process
from examples.capacity_service.http.requests import ITEMS_MAX
from tests.replication.pair import Pair, running_pair, sql
from tests.support.waiting import until

NODES = 3
ROUND_TRIP_S = 0.02
TAKE_OVER_POLL_S = 0.05
PICTURE = RESULTS / "sale.svg"


class Plan(NamedTuple):
    pools: int
    minutes: float
    rate: float | None
    peak_s: float
    settle_s: float
    patience_s: float
    owner_hints: bool = True
    hot_reservations: int = 0
    start_first: bool = False
    overload_s: float = 20.0
    last_phase: str = "cold start"
    changed_code: bool = False


def _journal(*directories: Path) -> str:
    return f"postgresql:///postgres?host={','.join(map(str, directories))}&user=postgres"


class Sale:
    def __init__(self, plan: Plan, pair: Pair, logs: Path) -> None:
        self._plan = plan
        self._pair = pair
        self._journal = _journal(pair.primary.directory, pair.standby.directory)
        self._store = journal_from_url(self._journal)
        """For the shards' owners. It is opened before the load, because opening it stalls the generator."""
        self._logs = logs
        self._program = RELEASE
        self._names = (f"n{number}" for number in count(1))
        self._backends: dict[Node, Backend] = {}
        self._watchers: dict[Node, asyncio.Task[None]] = {}
        self._balancer = Balancer([], follow_hints=plan.owner_hints)
        self._load = Load(self._balancer, plan.pools)
        self._phases: list[dict[str, Any]] = []
        self._marks: dict[str, float] = {}
        self._taken_over_s: dict[int, float] = {}
        self._cold_starts: dict[str, dict[str, float]] = {}
        self._rates: dict[str, float] = {}
        self._problems: list[str] = []

    @property
    def _nodes(self) -> list[Node]:
        return list(self._backends)

    def _add_node(self) -> Node:
        node = Node(next(self._names), self._logs)
        backend = Backend(node.port)
        self._backends[node] = backend
        self._balancer.backends.append(backend)
        self._watchers[node] = asyncio.create_task(backend.watch())
        return node

    def _remove_node(self, node: Node) -> None:
        self._watchers.pop(node).cancel()
        backend = self._backends.pop(node)
        backend.is_ready = False
        self._balancer.backends.remove(backend)

    async def run(self) -> dict[str, Any]:
        """Return the raw results, also those of a run that broke off."""
        for _ in range(NODES):
            self._add_node()
        try:
            await self._run()
        except Exception as error:  # noqa: BLE001 - the series up to here show what went wrong
            self._problems.append(f"The run broke off in the phase {self._phases[-1]['name']!r}: {error!r}")
        finally:
            for watcher in self._watchers.values():
                watcher.cancel()
            await asyncio.gather(*(node.kill() for node in self._nodes))
            await self._store.close()
        load = self._load
        return {
            "plan": self._plan._asdict(),
            "rates": self._rates,
            "phases": self._phases,
            "marks": self._marks,
            "taken_over_s": {str(shard): at_s for shard, at_s in self._taken_over_s.items()},
            "cold_starts": self._cold_starts,
            "hot_reservations": load.ledger.reserved[HOT],
            "events": sum(load.ledger.versions.values()),
            "unknown_outcomes": len(load.ledger.unknown),
            "problems": self._problems,
            "failures": load.failures,
            "requests": load.requests.columns(),
            "ages": load.ages.columns(),
            "probes": load.probes.columns(),
            "lateness": load.lateness.columns(),
        }

    async def _run(self) -> None:
        with self._phase("set-up"):
            await self._pair.synchronous()
            async with asyncio.timeout(self._plan.patience_s):
                await create_pools(self._journal, self._load.ledger, self._plan.hot_reservations)
            await self._start(self._nodes, self._journal)
            await self._store.open(None)
        rate = self._plan.rate
        if rate is None:
            with self._phase("peak"):
                await self._load.closed_loop(self._plan.peak_s / 4)
                self._rates["peak"] = await self._load.closed_loop(self._plan.peak_s * 3 / 4)
            rate = SHARE_OF_PEAK * self._rates["peak"]
        self._rates["load"] = rate
        await self._under_load(rate)
        with self._phase("check"):
            self._problems += await self._load.finish()
            await self._check_views("after the load")
            await self._stop(self._nodes)
        if self._plan.last_phase != "cold start":
            return
        promoted = self._pair.standby.directory
        with self._phase("cold start"):
            await self._cold_start("local database", _journal(promoted))
        with self._phase("distant cold start"):
            async with distant(promoted, ROUND_TRIP_S) as proxy:
                await self._cold_start(f"database {ROUND_TRIP_S * 1000:g} ms away", _journal(proxy))

    async def _under_load(self, rate: float) -> None:
        self._load.rate = rate
        loading = asyncio.create_task(self._load.open_loop())
        actions = {"deploy": self._deploy}
        for name, times in OVERLOADS.items():
            actions[name] = partial(self._overload, times)
        actions["crash"] = self._crash
        actions["fail-over"] = self._fail_over
        try:
            with self._phase("load"):
                await asyncio.sleep(self._plan.minutes * 60)
            for name, action in actions.items():
                with self._phase(name):
                    await action()
                    await self._settle()
                if name == self._plan.last_phase:
                    break
            if loading.done():
                loading.result()
        finally:
            loading.cancel()

    async def _settle(self) -> None:
        """Wait until the service has been healthy for ``settle_s``, but at most ``patience_s``."""
        began_s = self._load.now_s()
        settle_s = self._plan.settle_s
        while self._load.now_s() < min(
            max(began_s, self._load.unhealthy_s) + settle_s, began_s + self._plan.patience_s
        ):
            await asyncio.sleep(0.1)

    @contextmanager
    def _phase(self, name: str) -> Iterator[None]:
        phase = {"name": name, "began_s": self._load.now_s()}
        self._phases.append(phase)
        print(f"{phase['began_s']:6.0f} s  {name}", file=sys.stderr)
        cpu_s = time.process_time()
        try:
            yield
        finally:
            phase["generator_cpu_s"] = time.process_time() - cpu_s
            phase["ended_s"] = self._load.now_s()

    async def _start(self, nodes: list[Node], journal: str) -> None:
        for node in nodes:
            await node.start(journal, self._program)
        await self._ready(nodes)

    async def _ready(self, nodes: list[Node]) -> None:
        async def are_ready() -> bool:
            for node in nodes:
                if not node.is_running:
                    raise RuntimeError(f"Node {node.name} has exited. See {node.log}.")
                if not await self._backends[node].check():
                    return False
            return True

        await until(are_ready, "the nodes are ready", within_s=self._plan.patience_s)

    async def _stop(self, nodes: list[Node]) -> None:
        async with asyncio.timeout(self._plan.patience_s):
            statuses = await asyncio.gather(*(node.stop() for node in nodes))
        for node, status in zip(nodes, statuses, strict=True):
            if status != 0:
                self._problems.append(f"Node {node.name} exited with status {status} on SIGTERM. See {node.log}.")

    async def _deploy(self) -> None:
        if self._plan.changed_code:
            self._program = NEXT_RELEASE
        for node in self._nodes:
            if self._plan.start_first:
                await self._start([self._add_node()], self._journal)
                await self._stop([node])
                self._remove_node(node)
            else:
                await self._stop([node])
                await self._start([node], self._journal)

    async def _overload(self, times_the_peak: float) -> None:
        rate = self._load.rate
        self._load.rate = times_the_peak * rate / SHARE_OF_PEAK
        await asyncio.sleep(self._plan.overload_s)
        self._load.rate = rate

    async def _crash(self) -> None:
        async with asyncio.timeout(self._plan.patience_s):
            victim = await self._kill_hot_owner()
        await self._store.close()
        await self._settle()
        await self._start([victim], self._journal)

    async def _kill_hot_owner(self) -> Node:
        """Kill the hot pool's owner, and note when each of its shards has a new owner."""

        async def hot_owner() -> str:
            (status,) = await self._store.status([shard_of(f"pool/{HOT}", SHARDS)])
            return status.owner

        owner = await until(hot_owner, "the hot pool has an owner")
        (victim,) = [node for node in self._nodes if owner.startswith(node.name)]
        asked_s = self._load.now_s()
        self._marks["kill -9"] = asked_s
        await victim.kill()
        orphans = [status.shard for status in await self._store.status() if status.owner == owner]
        while orphans:
            await asyncio.sleep(TAKE_OVER_POLL_S)
            # The take-over came after the previous question, so the times that count from it are never too short.
            before_s = asked_s
            asked_s = self._load.now_s()
            for status in await self._store.status(orphans):
                if status.owner not in ("", owner):
                    self._taken_over_s[status.shard] = before_s
                    orphans.remove(status.shard)
        self._marks["take-over"] = max(self._taken_over_s.values())
        return victim

    async def _fail_over(self) -> None:
        await asyncio.to_thread(self._pair.primary.kill)
        if not await sql(self._pair.standby, f"SELECT pg_promote(true, {self._plan.patience_s:.0f})"):
            raise RuntimeError(f"The standby was not promoted within {self._plan.patience_s:g} s.")
        self._marks["promotion"] = self._load.now_s()
        await self._ready(self._nodes)

    async def _check_views(self, when: str, *, within_s: float = 20.0) -> None:
        end_s = time.monotonic() + within_s
        for node, backend in self._backends.items():
            while True:
                differences = self._load.ledger.differences(await self._load.view_of(backend))
                if not differences or time.monotonic() >= end_s:
                    break
                await asyncio.sleep(0.5)
            self._differ(f"the view of {node.name} {when}", differences)

    def _differ(self, where: str, differences: list[str]) -> None:
        if differences:
            self._problems.append(f"{len(differences):,} pools differ in {where}. {'; '.join(differences[:3])}.")

    async def _cold_start(self, name: str, journal: str) -> None:
        """Time the start of all nodes, and then as many nodes that activate every pool instead of filling views."""
        figures = self._cold_starts.setdefault(name, {})
        began_s = time.monotonic()
        await self._start(self._nodes, journal)
        figures["ready_s"] = time.monotonic() - began_s
        # Nothing is written, so a view that is ready must be exact at once.
        await self._check_views(f"after a cold start ({name})", within_s=0)
        await self._stop(self._nodes)

        ids = list(self._load.ledger.reserved)
        shares = [ids[number::NODES] for number in range(NODES)]
        async with AsyncExitStack() as stack, asyncio.timeout(self._plan.patience_s):
            began_s = time.monotonic()
            processes = []
            for _ in shares:
                processes.append(await Process.start(WITHOUT_VIEWS, journal))
                stack.push_async_callback(processes[-1].kill)
            await asyncio.gather(*(process.tell("join", nodes=NODES) for process in processes))
            figures["joined_s"] = time.monotonic() - began_s
            found = await asyncio.gather(
                *(process.tell("activate", ids=share) for process, share in zip(processes, shares, strict=True))
            )
            figures["activated_s"] = time.monotonic() - began_s
            # A member that was only killed would delay the next cold start by its lease.
            await asyncio.gather(*(process.tell("stop") for process in processes))
        pools: dict[str, tuple[int, int]] = {}
        for share, answers in zip(shares, found, strict=True):
            pools |= dict(zip(share, map(tuple, answers), strict=True))
        self._differ(f"the journal ({name})", self._load.ledger.differences(pools))


def measure(plan: Plan, logs: Path) -> dict[str, Any]:
    """Run the sale, with the nodes' logs in the directory ``logs``."""
    prepare_for_nodes(logs)
    with running_pair() as pair:
        sale = Sale(plan, pair, logs)
        gc.freeze()
        return actorkit.run(sale.run())


_POSITIVE = click.FloatRange(0, min_open=True)
_LAST_PHASES = ("deploy", *OVERLOADS, "crash", "fail-over", "cold start")
_FILE = click.Path(dir_okay=False, path_type=Path)


@click.command(context_settings={"show_default": True})
@click.option("--pools", type=click.IntRange(ITEMS_MAX), default=100_000, help="The number of hotel nights.")
@click.option("--minutes", type=_POSITIVE, default=20.0, help="The length of the load before the deploy.")
@click.option("--rate", type=_POSITIVE, show_default="70 % of the peak", help="Requests per second.")
@click.option("--peak-s", type=_POSITIVE, default=16.0, help="The length of the search for the peak.")
@click.option("--settle-s", type=_POSITIVE, default=6.0, help="The healthy time that ends each event.")
@click.option("--patience-s", type=_POSITIVE, default=300.0, help="The longest wait for a start, a stop or a recovery.")
@click.option("--owner-hints/--no-owner-hints", default=True, help="Send each write to the owner of its pool.")
@click.option("--hot-reservations", type=click.IntRange(0), default=0, help="Those of the hot pool before the sale.")
@click.option("--start-first", is_flag=True, help="In the deploy, start each new node before an old one stops.")
@click.option("--changed-code", is_flag=True, help="Deploy a release that can use neither the snapshots nor the view.")
@click.option("--overload-s", type=_POSITIVE, default=20.0, help="The length of each overload.")
@click.option("--last-phase", type=click.Choice(_LAST_PHASES), default="cold start", help="Skip the later phases.")
@click.option("--output", type=_FILE, default=RESULTS / "sale.json", help="The raw series. The logs go beside it.")
@click.option("--picture", type=_FILE, default=PICTURE, help="The plot.")
@click.option("--report-only", is_flag=True, help="Run nothing, and report on the series in --output.")
def main(output: Path, picture: Path, report_only: bool, **plan: Any) -> None:
    """Run the sale. Exit with status 1 if a pool is wrong, or a request failed that must not."""
    if not report_only:
        output.parent.mkdir(parents=True, exist_ok=True)
        output.write_bytes(msgspec.json.encode(measure(Plan(**plan), output.parent)))
    results = msgspec.json.decode(output.read_bytes())
    print(summary(results))
    problems = problems_of(results)
    for problem in problems:
        print(f"FAILED: {problem}")
    if any(phase["name"] == "deploy" for phase in results["phases"]):
        draw(results, picture)
    if problems:
        sys.exit(1)
    print("No request failed before the deploy, none got 500, and every pool is exact.")


if __name__ == "__main__":
    main()
