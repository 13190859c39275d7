"""Orders of several slots or pools of the capacity service, beside one SQL function: ``python -m bench.http.baskets``.

The servers, the client, the trials of SQL's settings and the CPU times are those of ``bench.compare.service``.
``measure_baskets`` is the part ``baskets`` of ``make compare``.
"""

import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import click

from actorkit._base.ids import shard_of
from bench.compare.environments import ROOT
from bench.compare.peers import interpreter
from bench.compare.plans import CHECKPOINT_TIMEOUT, ROUND_S
from bench.compare.processes import PeerFailed, Postgres, scratch
from bench.compare.service.client import Played
from bench.compare.service.deployments import BasketService, Deployment, Nodes
from bench.compare.service.loads import Request, creation
from bench.compare.service.measuring import Measurement, Plan
from bench.compare.service.sides import PROCESSES
from bench.compare.service.standby import Standby
from bench.http.basket_loads import LOADS, SMALL_HALL_SEATS
from bench.release.__main__ import tree_of

WARM_UP_BASKETS = 2_000
DATABASES = {"local": None, "standby": 0.0, "standby-2ms": 2.0}
"""The delay of the synchronous standby's acknowledgements in ms, if there is a standby."""
PUBLISHED_DATABASES = "local", "standby-2ms"
PUBLISHED_LOADS = "month", "halls", "sold-out", "pools"
PLAN = Plan(pools=0, loads=tuple(LOADS), rounds=3)
HEADER = """\
| database | load | shape | side | answers/s | ratio to SQL | range | slowest, s | failures | CPU, µs | note |
| --- | --- | --- | --- | ---: | ---: | --- | ---: | ---: | --- | --- |"""


class Shape(NamedTuple):
    round_s: float
    idle_s: float
    """The least time without requests before a round."""


SHAPES = {"steady": Shape(round_s=ROUND_S, idle_s=0), "burst": Shape(round_s=1, idle_s=4)}


class Cluster(NamedTuple):
    nodes: int
    tree: Path


class Baskets(Measurement):
    """The SQL service and the clusters, on one database server."""

    def __init__(
        self,
        plan: Plan,
        clusters: dict[str, Cluster],
        python: Path,
        postgres: Postgres,
        directory: Path,
        standby: Standby | None,
    ) -> None:
        self._clusters = clusters
        super().__init__(plan, python, postgres, directory, standby)
        self._ordered = dict.fromkeys(self._sides, 2 * SMALL_HALL_SEATS * ("sold-out" in plan.loads))
        """The units that each side must have stored."""

    def _new_sides(self, python: Path) -> dict[str, Deployment]:
        place = self._plan.pools, python, self._postgres, self._directory
        self._sql = BasketService(max(PROCESSES), *place)
        sides: dict[str, Deployment] = {"sql": self._sql}
        for side, cluster in self._clusters.items():
            nodes = Nodes(cluster.nodes, *place)
            nodes.tree = cluster.tree
            sides[side] = nodes
        return sides

    def measure(self, database: str, shapes: dict[str, Shape]) -> dict[str, Any]:
        """Measures each load in each shape, prints its rows, and checks the sums."""
        loads: dict[str, Any] = {load: {} for load in self._plan.loads}
        with self._running():
            pids = {side: each.pids for side, each in self._sides.items()}
            print(f"{database}: processes: {pids}", file=sys.stderr, flush=True)
            self._on_each(self._create_pools)
            for load in self._plan.loads:
                settings = self._prepare(load)
                for name, shape in shapes.items():
                    rounds = self._rounds(load, shape)
                    loads[load][name] = {
                        "sides": {side: {"settings": settings[side], "rounds": rounds[side]} for side in rounds}
                    }
                    for side in rounds:
                        note = ", ".join(f"{setting}={value}" for setting, value in settings[side].items())
                        cells = [database, load, name, side, *_figures(rounds[side], rounds["sql"]), note]
                        print(f"| {' | '.join(cells)} |", flush=True)
            verified = sum(map(self._check_sums, self._sides))
            return {"loads": loads, "verified": verified, "versions": self._sql.versions()}

    def _create_pools(self, deployment: Deployment) -> None:
        for load in self._plan.loads:
            pools = LOADS[load].pools(in_slots=deployment is not self._sql)
            deployment.ledger.add(pools)
            deployment.play(creation(pool, capacity) for pool, capacity in pools.items())

    def _baskets(self, side: str, load: str) -> Iterator[Request]:
        for request, units in LOADS[load].baskets(in_slots=side != "sql"):
            if load != "sold-out":
                self._ordered[side] += units
            yield request

    def _prepare(self, load: str) -> dict[str, dict[str, int]]:
        """Warms up, which sells out the small hall, and tunes SQL. Returns SQL's settings and the clusters' owners."""
        expected = WARM_UP_BASKETS
        if load == "sold-out":
            expected = SMALL_HALL_SEATS
        for side, deployment in self._sides.items():
            played = deployment.play(islice(self._baskets(side, load), WARM_UP_BASKETS))
            self._count(side, load, played, expected)
        settings = self._tune("sql", load)["settings"]
        self._use("sql", settings)
        for side in self._sides:
            self._play(side, load, self._plan.lead_in_s)
        return {"sql": settings} | {side: {"owners": self._owners(side, load)} for side in self._clusters}

    def _owners(self, side: str, load: str) -> int:
        """The number of nodes that own the load's pools. It can differ between runs, and the rate depends on it."""
        query = "SELECT owner FROM actorkit.shard LEFT JOIN actorkit.lease USING (shard) ORDER BY shard"
        owners = self._postgres.run(self._sides[side].database, query)
        return len({owners[shard_of(f"pool/p{pool}", len(owners))] for pool in LOADS[load].pools(in_slots=True)})

    def _rounds(self, load: str, shape: Shape) -> dict[str, list[dict[str, float]]]:
        order = list(self._sides)
        rounds: dict[str, list[dict[str, float]]] = {side: [] for side in order}
        ended_s = dict.fromkeys(order, time.monotonic())
        for _ in range(self._plan.rounds):
            for side in order:
                time.sleep(max(0.0, ended_s[side] + shape.idle_s - time.monotonic()))
                rounds[side].append(self._round(side, load, shape.round_s))
                ended_s[side] = time.monotonic()
            order.reverse()
        return rounds

    def _play(self, side: str, load: str, seconds: float) -> Played:
        played = self._sides[side].play(self._baskets(side, load), seconds, self._plan.callers)
        expected = played.requests
        if load == "sold-out":
            expected = 0
        self._count(side, load, played, expected)
        return played

    def _count(self, side: str, load: str, played: Played, expected: int) -> None:
        granted = played.requests - played.rejected
        if granted != expected:
            raise PeerFailed(f"{side} granted {granted:,} baskets of the load {load} instead of {expected:,}")

    def _check_sums(self, side: str) -> int:
        stored = self._sides[side].check_stored()
        if stored != self._ordered[side]:
            raise PeerFailed(f"{side} has {stored:,} units instead of {self._ordered[side]:,}")
        return stored


def _figures(rounds: list[dict[str, float]], sql: list[dict[str, float]]) -> list[str]:
    middle = {name: median(each[name] for each in rounds) for name in rounds[0]}
    ratios = [ours["per_second"] / theirs["per_second"] for ours, theirs in zip(rounds, sql, strict=True)]
    return [
        f"{middle['per_second']:,.0f}",
        f"{median(ratios):.2f}",
        f"{min(ratios):.2f} to {max(ratios):.2f}",
        f"{max(each['slowest_s'] for each in rounds):.2f}",
        f"{sum(each['retries'] for each in rounds):,}",
        " + ".join(f"{middle[f'{name}_cpu_us']:.0f}" for name in ("service", "server", "standby")),
    ]


def measure(
    database: str, plan: Plan, clusters: dict[str, Cluster], shapes: dict[str, Shape], python: Path, data: Path
) -> dict[str, Any]:
    """Measures one kind of database, on new servers."""
    delay_ms = DATABASES[database]
    with scratch(data) as directory, ExitStack() as stack:
        postgres = Postgres(directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT, max_connections="400")
        standby = None
        if delay_ms is not None:
            standby = Standby(postgres, directory / "standby")
        stack.enter_context(postgres)
        if standby is not None and delay_ms is not None:
            stack.enter_context(standby.following(delay_ms))
            print(f"{database}: the smallest commit takes {standby.commit_ms()} ms", file=sys.stderr)
        result = Baskets(plan, clusters, python, postgres, directory, standby).measure(database, shapes)
        return result | {"postgres": postgres.settings()}


def measure_baskets(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file of ``make compare``. The databases and logs go into ``directory``."""
    plan = replace(PLAN, loads=PUBLISHED_LOADS)
    shapes = {"steady": SHAPES["steady"]}
    if quick:
        plan = replace(plan, rounds=1, trial_s=0.02, lead_in_s=0.05)
        shapes = {"steady": Shape(round_s=0.3, idle_s=0)}
    clusters = {"one": Cluster(1, ROOT)}
    python = interpreter("actorkit")
    print(HEADER)
    results = {name: measure(name, plan, clusters, shapes, python, directory) for name in PUBLISHED_DATABASES}
    return {
        "versions": results["local"]["versions"],
        "plan": asdict(plan) | {"shapes": {name: shape._asdict() for name, shape in shapes.items()}},
        "postgres": results["local"]["postgres"],
        "databases": {name: result["loads"] for name, result in results.items()},
        "verified": sum(result["verified"] for result in results.values()),
    }


_SECONDS = click.FloatRange(0, min_open=True)


@click.command(context_settings={"show_default": True})
@click.option("--load", "loads", type=click.Choice([*LOADS]), multiple=True, default=[*LOADS])
@click.option("--nodes", "sizes", type=click.IntRange(1), multiple=True, default=[1, 3])
@click.option("--database", "databases", type=click.Choice([*DATABASES]), multiple=True, default=[*DATABASES])
@click.option("--shape", "shapes", type=click.Choice([*SHAPES]), multiple=True, default=[*SHAPES])
@click.option("--rounds", type=click.IntRange(1), default=PLAN.rounds)
@click.option("--round-s", type=_SECONDS, help="The length of a round, instead of each shape's own.")
@click.option("--trial-s", type=_SECONDS, default=Plan.trial_s, help="The length of a trial of SQL's settings.")
@click.option("--against", help="A version, a commit or a checkout whose nodes join the rounds.")
@click.option(
    "--data",
    type=click.Path(exists=True, file_okay=False, resolve_path=True, path_type=Path),
    default="/var/tmp",
    help="The databases' directory.",
)
def main(
    loads: Sequence[str],
    sizes: Sequence[int],
    databases: Sequence[str],
    shapes: Sequence[str],
    rounds: int,
    round_s: float | None,
    trial_s: float,
    against: str | None,
    data: Path,
) -> None:
    """Measure orders of several slots or pools against one SQL function. The first four options can be repeated.

    The CPU time of an answer is that of the service + the database + the standby.
    """
    plan = replace(PLAN, loads=tuple(dict.fromkeys(loads)), rounds=rounds, trial_s=trial_s)
    chosen = {name: SHAPES[name]._replace(round_s=round_s or SHAPES[name].round_s) for name in shapes}
    with scratch(data) as directory:
        trees = {"": ROOT}
        if against:
            trees[f" of {against}"] = tree_of(against, directory)
        clusters = {f"{size}-node{label}": Cluster(size, tree) for size in sizes for label, tree in trees.items()}
        print(HEADER)
        try:
            stored = sum(
                measure(database, plan, clusters, chosen, Path(sys.executable), data)["verified"]
                for database in databases
            )
        except PeerFailed as failure:
            raise click.ClickException(str(failure)) from failure
    print(f"\nThe sums are right: {stored:,} acknowledged units are stored exactly once.")


if __name__ == "__main__":
    main()
