"""Measures the capacity service and its peer in alternating rounds, for each load and each distance to the database."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

import actorkit
from bench.compare.peers import interpreter
from bench.compare.plans import CHECKPOINT_TIMEOUT
from bench.compare.processes import Postgres
from bench.compare.service.deployments import Deployment, Nodes, SqlService
from bench.compare.service.distance import DELAYS_MS, Way, way_to
from bench.compare.service.loads import LOADS, requests_of, reservation

PEER = "sql"
SIDES = {
    PEER: "aiohttp and one SQL statement",
    "one": "actorkit, one node",
    "three": "actorkit, three nodes",
    "three-hinted": "actorkit, three nodes, with the owner hint",
}
PROCESSES = (1, 2)
CONNECTIONS = (2, 6, 16, 32, 64)
"""The peer tries each number of processes with each number of database connections, which they share."""
UNTRIED = {"processes": 2, "connections": 32}
FINALISTS = 3
COSTS = "service", "server", "proxy", "client"


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of the measurement."""

    pools: int = 3_000
    callers: int = 64
    warm_up_each: int = 10
    """The reservations of each pool between a start and the first round: enough for it to load its key filter."""
    trial_s: float = 0.4
    """0 skips the peer's trials. Its finalists run again, three times as long."""
    lead_in_s: float = 0.5
    rounds: int = 5
    round_s: float = 2.0
    distances: tuple[str, ...] = tuple(DELAYS_MS)
    loads: tuple[str, ...] = tuple(LOADS)
    sides: tuple[str, ...] = tuple(SIDES)


QUICK = Plan(pools=100, warm_up_each=1, trial_s=0.02, lead_in_s=0.05, rounds=1, round_s=0.3)


class Measurement:
    """Nodes idle between their rounds. If they were frozen, they would lose their leases."""

    def __init__(self, plan: Plan, python: Path, postgres: Postgres, directory: Path) -> None:
        self._plan = plan
        self._postgres = postgres
        self._directory = directory
        place = plan.pools, python, postgres, directory
        self._peer = SqlService(max(PROCESSES), *place)
        cluster = Nodes(3, *place)
        sides = {PEER: self._peer, "one": Nodes(1, *place), "three": cluster, "three-hinted": cluster}
        self._sides: dict[str, Deployment] = {side: sides[side] for side in plan.sides}
        self._deployments = list(dict.fromkeys(self._sides.values()))

    def run(self) -> dict[str, Any]:
        versions = {"actorkit": actorkit.__version__}
        with self._running(Way(), alone=True):
            self._on_each(lambda each: each.create_pools())
            self._on_each(lambda each: each.check_deduplication())
            if PEER in self._sides:
                versions |= self._peer.versions()
            self._on_each(lambda each: each.stop())
        distances = {name: self._at_distance(name) for name in self._plan.distances}
        with self._running(Way(), alone=True):
            self._on_each(lambda each: each.check_deduplication())
            verified = sum(self._on_each(lambda each: each.check_stored()))
        return {"versions": versions, "plan": asdict(self._plan), "distances": distances, "verified": verified}

    def _on_each(self, action: Callable[[Deployment], Any]) -> list[Any]:
        """For work that is not measured, so the deployments can do it at the same time."""
        with ThreadPoolExecutor() as threads:
            return list(threads.map(action, self._deployments))

    @contextmanager
    def _running(self, way: Way, *, alone: bool = False) -> Iterator[None]:
        with ExitStack() as stack:
            for each in self._deployments:
                stack.enter_context(each.running(way.url(each.database), 1 if alone else each.processes))
            self._on_each(lambda each: each.wait_until_ready())
            yield

    def _at_distance(self, name: str) -> dict[str, Any]:
        plan = self._plan
        with way_to(self._postgres.port, DELAYS_MS[name], self._directory) as way:
            round_trip_ms = way.round_trip_ms(self._deployments[0].database)
            with self._running(way):
                pids = {side: each.pids for side, each in self._sides.items()}
                print(f"    {name}: a round trip takes {round_trip_ms} ms; processes: {pids}", flush=True)
                self._on_each(self._warm_up)
                self._on_each(lambda each: each.check_deduplication())
                self._postgres.settle()
                loads = {load: self._under_load(load, way) for load in plan.loads}
                if name != plan.distances[-1]:  # The last processes are killed, for the check of durability.
                    self._on_each(lambda each: each.stop())
        return {"round_trip_ms": round_trip_ms, "loads": loads}

    def _warm_up(self, deployment: Deployment) -> None:
        for _ in range(self._plan.warm_up_each):
            deployment.play(map(reservation, range(self._plan.pools)), follows_hints=True)

    def _under_load(self, load: str, way: Way) -> dict[str, Any]:
        result = self._tune_peer(load) if PEER in self._sides else {}
        for side in self._sides:
            self._round(side, load, way, self._plan.lead_in_s)
        rounds: dict[str, list[dict[str, float]]] = {side: [] for side in self._sides}
        for _ in range(self._plan.rounds):
            for side, own in rounds.items():
                own.append(self._round(side, load, way, self._plan.round_s))
        for side, own in rounds.items():
            middle = {name: median(each[name] for each in own) for name in own[0]}
            costs = " + ".join(f"{name} {middle[f'{name}_cpu_us']:.0f}" for name in COSTS)
            note = result["settings"] if side == PEER else f"{middle['at_owner']:.0%} at the owner"
            print(f"    {load}, {side}: {middle['per_second']:,.0f}/s, CPU µs: {costs}; {note}", flush=True)
        return result | {"sides": {side: {"rounds": own} for side, own in rounds.items()}}

    def _tune_peer(self, load: str) -> dict[str, Any]:
        """Leaves the peer with the settings that were fastest under this load."""
        plan, best, trials = self._plan, UNTRIED, []
        if plan.trial_s:
            candidates = [{"processes": each, "connections": count} for each in PROCESSES for count in CONNECTIONS]
            trials = [self._trial(load, settings, plan.trial_s) for settings in candidates]
            leaders = sorted(trials, key=lambda trial: -trial["per_second"])[:FINALISTS]
            finals = [self._trial(load, trial["settings"], 3 * plan.trial_s) for trial in leaders]
            best = max(finals, key=lambda trial: trial["per_second"])["settings"]
            trials += finals
        self._peer.use(**best)
        return {"settings": best, "trials": trials}

    def _trial(self, load: str, settings: dict[str, int], seconds: float) -> dict[str, Any]:
        self._peer.use(**settings)
        requests = requests_of(load, self._plan.pools)
        self._peer.play(requests, seconds / 5, self._plan.callers)  # Opens connections, and prepares their statements.
        played = self._peer.play(requests, seconds, self._plan.callers)
        return {"settings": settings, "per_second": round(played.requests / played.seconds, 1)}

    def _cpu_s(self, deployment: Deployment, way: Way) -> dict[str, float]:
        idle_s = sum(each.cpu_s() for each in self._deployments if each is not deployment)
        return {"service": deployment.cpu_s(), "server": self._postgres.cpu_s(), "proxy": way.cpu_s(), "idle": idle_s}

    def _round(self, side: str, load: str, way: Way, seconds: float) -> dict[str, float]:
        deployment, requests = self._sides[side], requests_of(load, self._plan.pools)
        before = self._cpu_s(deployment, way)
        played = deployment.play(requests, seconds, self._plan.callers, follows_hints=side == "three-hinted")
        used_s = {name: now - before[name] for name, now in self._cpu_s(deployment, way).items()}
        used_s["client"] = played.cpu_s
        return {
            "per_second": round(played.requests / played.seconds, 1),
            **{f"{name}_cpu_us": round(used_s[name] / played.requests * 1e6, 1) for name in COSTS},
            "idle_percent": round(used_s["idle"] / played.seconds * 100, 1),
            "at_owner": round(played.at_owner / len(played.reservations), 3),
            "retries": played.retries,
        }


def measure_plan(plan: Plan, python: Path, directory: Path) -> dict[str, Any]:
    with Postgres(directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT, max_connections="300") as postgres:
        return Measurement(plan, python, postgres, directory).run() | {"postgres": postgres.settings()}


def measure_service(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file. The databases and logs go into ``directory``."""
    return measure_plan(QUICK if quick else Plan(), interpreter("actorkit"), directory)
