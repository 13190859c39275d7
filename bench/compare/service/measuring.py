"""Measures the capacity service and its peers in alternating rounds, under each load."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import median
from typing import Any

from bench.compare.peers import interpreter
from bench.compare.plans import CHECKPOINT_TIMEOUT, ROUND_S
from bench.compare.processes import Postgres, cpu_s_by_pid
from bench.compare.service.client import Played
from bench.compare.service.deployments import Deployment, GroupCommitService, Nodes, SqlService
from bench.compare.service.loads import ARRIVALS_PER_S, LOADS, STANDBY_LOADS, callers_of, requests_of, reservation
from bench.compare.service.sides import PROCESSES, SIDES
from bench.compare.service.standby import Standby

FINALISTS = 3
COSTS = "service", "server", "proxy", "client", "standby"


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of the measurement."""

    pools: int = 3_000
    callers: int = 64
    warm_up_each: int = 10
    """The reservations of each pool between a start and the first round: enough for it to load its key filter."""
    trial_s: float = 0.25
    """0 skips the peers' trials. The finalists run again, three times as long."""
    lead_in_s: float = 0.5
    rounds: int = 3
    round_s: float = ROUND_S
    loads: tuple[str, ...] = tuple(LOADS)
    sides: tuple[str, ...] = ("sql", "grouped", "one", "three")
    standby_ms: float = 0.0
    """The round trip to a synchronous standby. With 0 there is no standby."""

    def with_standby(self) -> Plan:
        return replace(self, standby_ms=2.0, loads=tuple(STANDBY_LOADS), sides=("sql", "grouped", "one", "required"))


QUICK = Plan(pools=100, warm_up_each=1, trial_s=0.02, lead_in_s=0.05, rounds=1, round_s=0.3)


class Measurement:
    """Nodes idle between their rounds. If they were frozen, they would lose their leases."""

    def __init__(
        self, plan: Plan, python: Path, postgres: Postgres, directory: Path, standby: Standby | None = None
    ) -> None:
        self._plan = plan
        self._standby = standby
        self._postgres = postgres
        self._directory = directory
        self._sides = self._new_sides(python)
        self._deployments = list(self._sides.values())

    def _new_sides(self, python: Path) -> dict[str, Deployment]:
        plan = self._plan
        place = plan.pools, python, self._postgres, self._directory
        kinds = {
            "sql": (SqlService, max(PROCESSES)),
            "grouped": (GroupCommitService, max(PROCESSES)),
            "one": (Nodes, 1),
            "required": (Nodes, 1),
            "three": (Nodes, 3),
        }
        return {side: kind(processes, *place) for side, (kind, processes) in kinds.items() if side in plan.sides}

    def run(self) -> dict[str, Any]:
        versions = {}
        with self._running(alone=True):
            self._on_each(lambda each: each.create_pools())
            self._on_each(lambda each: each.check_deduplication())
            for peer in self._deployments:
                if isinstance(peer, SqlService):
                    versions |= peer.versions()
            self._on_each(lambda each: each.stop())
        if "required" in self._sides:
            self._sides["required"].require_standby()
        loads = self._under_loads()
        with self._running(alone=True):
            self._on_each(lambda each: each.check_deduplication())
            verified = sum(self._on_each(lambda each: each.check_stored()))
        return {"versions": versions, "plan": asdict(self._plan), "loads": loads, "verified": verified}

    def _on_each(self, action: Callable[[Deployment], Any]) -> list[Any]:
        """For work that is not measured, so the deployments can do it at the same time."""
        with ThreadPoolExecutor() as threads:
            return list(threads.map(action, self._deployments))

    @contextmanager
    def _running(self, *, alone: bool = False) -> Iterator[None]:
        with ExitStack() as stack:
            for each in self._deployments:
                stack.enter_context(each.running(each.database, 1 if alone else each.processes))
            self._on_each(lambda each: each.wait_until_ready())
            yield

    def _under_loads(self) -> dict[str, Any]:
        """Kills the processes at the end, for the check of durability."""
        with self._running():
            self._on_each(self._warm_up)
            self._on_each(lambda each: each.check_deduplication())
            self._postgres.settle()
            return {load: self._under_load(load) for load in self._plan.loads}

    def _warm_up(self, deployment: Deployment) -> None:
        for _ in range(self._plan.warm_up_each):
            deployment.play(map(reservation, range(self._plan.pools)))

    def _under_load(self, load: str) -> dict[str, Any]:
        order = list(self._sides)
        results = {side: self._tune(side, load) | {"rounds": []} for side in order}
        for side in order:
            self._use(side, results[side]["settings"])
            if load in ARRIVALS_PER_S:
                # So light a load leaves pools idle. They must not be passivated before the next load.
                self._sides[side].play(map(reservation, range(self._plan.pools)))
            self._play(side, load, self._plan.lead_in_s)
        for _ in range(self._plan.rounds):
            for side in order:
                self._use(side, results[side]["settings"])
                results[side]["rounds"].append(self._round(side, load, self._plan.round_s))
            order.reverse()  # No side always inherits the background work of the same neighbour.
        for side, own in results.items():
            middle = {name: median(each[name] for each in own["rounds"]) for name in own["rounds"][0]}
            costs = " + ".join(f"{name} {middle[f'{name}_cpu_us']:.0f}" for name in COSTS)
            note = own["settings"] or "default settings"
            speed = f"{middle['per_second']:,.0f}/s, median {middle['median_ms']} ms, p99 {middle['p99_ms']} ms"
            print(f"    {load}, {side}: {speed}, CPU µs: {costs}; {note}", flush=True)
        return {"sides": results}

    def _tune(self, side: str, load: str) -> dict[str, Any]:
        """The settings that are fastest under this load, and their trials. actorkit keeps its defaults."""
        candidates = SIDES[side].candidates
        trial_s = self._plan.trial_s
        if load in ARRIVALS_PER_S:
            # The rate is given, so the trials use a few callers, for whom the fastest setting has the least latency.
            load = "four"
        if not candidates:
            return {"settings": {}}
        if not trial_s:
            return {"settings": candidates[-1]}
        trials = [self._trial(side, load, settings, trial_s) for settings in candidates]
        leaders = sorted(trials, key=lambda trial: -trial["per_second"])[:FINALISTS]
        finals = [self._trial(side, load, trial["settings"], 3 * trial_s) for trial in leaders]
        best = max(finals, key=lambda trial: trial["per_second"])
        return {"settings": best["settings"], "trials": trials + finals}

    def _trial(self, side: str, load: str, settings: dict[str, int], seconds: float) -> dict[str, Any]:
        self._use(side, settings)
        self._play(side, load, seconds / 5)  # Opens connections, and prepares their statements.
        played = self._play(side, load, seconds)
        return {"settings": settings, "per_second": round(played.requests / played.seconds, 1)}

    def _use(self, side: str, settings: dict[str, int]) -> None:
        if settings:
            self._sides[side].use(**settings)

    def _play(self, side: str, load: str, seconds: float) -> Played:
        requests = requests_of(load, self._plan.pools)
        callers = callers_of(load, self._plan.callers)
        return self._sides[side].play(requests, seconds, callers, arrivals_per_s=ARRIVALS_PER_S.get(load, 0))

    def _cpu_s(self, deployment: Deployment) -> dict[str, float]:
        idle = [pid for each in self._deployments if each is not deployment for pid in each.pids]
        idle_s = sum(cpu_s_by_pid(idle).values())
        used_s = {"service": deployment.cpu_s(), "server": self._postgres.cpu_s(), "idle": idle_s}
        used_s["standby"] = 0.0
        used_s["proxy"] = 0.0
        if self._standby:
            used_s["standby"] = self._standby.cpu_s()
            used_s["proxy"] = self._standby.proxy_cpu_s()
        return used_s

    def _round(self, side: str, load: str, seconds: float) -> dict[str, float]:
        deployment = self._sides[side]
        others_before = cpu_s_by_pid(self._postgres.pids_outside(deployment.database))
        before = self._cpu_s(deployment)
        played = self._play(side, load, seconds)
        used_s = {name: now - before[name] for name, now in self._cpu_s(deployment).items()}
        # Idle nodes still renew their leases. That work of the server is not this side's.
        others_s = sum(now - others_before[pid] for pid, now in cpu_s_by_pid(others_before).items())
        used_s["server"] = max(0.0, used_s["server"] - others_s)
        used_s["idle"] += others_s
        used_s["client"] = played.cpu_s
        return {
            "per_second": round(played.requests / played.seconds, 1),
            **{f"{name}_cpu_us": round(used_s[name] / played.requests * 1e6, 1) for name in COSTS},
            "idle_percent": round(used_s["idle"] / played.seconds * 100, 1),
            "retries": played.retries,
            "median_ms": played.latency_ms(0.5),
            "p99_ms": played.latency_ms(0.99),
            "slowest_s": round(played.slowest_s, 3),
        }


def measure_plan(plan: Plan, python: Path, directory: Path) -> dict[str, Any]:
    postgres = Postgres(directory / "postgres", checkpoint_timeout=CHECKPOINT_TIMEOUT, max_connections="400")
    standby = None
    if plan.standby_ms:
        standby = Standby(postgres, directory / "standby")
    with postgres, ExitStack() as stack:
        facts: dict[str, Any] = {"postgres": postgres.settings()}
        if standby:
            stack.enter_context(standby.following(plan.standby_ms))
            facts["commit_ms"] = standby.commit_ms()
        return Measurement(plan, python, postgres, directory, standby).run() | facts


def measure_service(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file. The databases and logs go into ``directory``."""
    plan = QUICK if quick else Plan()
    return measure_plan(plan, interpreter("actorkit"), directory)


def measure_standby(directory: Path, *, quick: bool) -> dict[str, Any]:
    """Like ``measure_service``, with a synchronous standby."""
    plan = QUICK if quick else Plan()
    return measure_plan(plan.with_standby(), interpreter("actorkit"), directory)
