"""Measures job queues on one PostgreSQL server. As a program, it prints one figure of one system, for profiling."""

from __future__ import annotations

import argparse
import json
import random
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from bench.compare.job_deployment import Deployment
from bench.compare.job_systems import ISOLATED, SHARED, SYSTEMS, JobSystem, Settings
from bench.compare.peers import interpreter
from bench.compare.plans import ROUND_S
from bench.compare.processes import PeerFailed, Postgres, kill_with_descendants
from bench.compare.schedule import percentile

FILL_JOBS = 5_000
"""The jobs of one request to the producer."""
IDLE_PROCESSES = 4


@dataclass(frozen=True)
class Plan:
    """The sizes and durations of the measurement."""

    warm_up_s: float = 1.0
    trial_s: float = 1.5
    """0 skips the trials."""
    rounds: int = 5
    round_s: float = ROUND_S
    latency_jobs: int = 200
    idle_s: float = 2.0
    backlog: int = 100_000
    drain_s: float = 1.5
    pool_age_s: float = 11.0
    """A pool that has just been activated waits longer for a silent worker."""
    kills: int = 3
    idle_workers: int = 100


QUICK = Plan(
    warm_up_s=0.3,
    trial_s=0,
    rounds=1,
    round_s=1.0,
    latency_jobs=20,
    idle_s=0.5,
    backlog=3_000,
    drain_s=0.5,
    kills=1,
    idle_workers=8,
)


@dataclass(frozen=True)
class Measurement:
    """Each figure is measured with new processes on a new database."""

    postgres: Postgres
    directory: Path
    plan: Plan
    interpreter: Callable[[str], Path] = interpreter

    @contextmanager
    def _deployed(self, system: JobSystem, settings: Settings) -> Iterator[Deployment]:
        python = self.interpreter(system.environment)
        with Deployment(system, settings, python, self.postgres.new_database(), self.directory) as side:
            side.add_workers()
            side.producer.ask("latencies_ms", 3)
            pids = [worker.pid for worker in side.workers]
            print(f"    {system.name} {settings}: producer {side.producer.pid}, workers {pids}", flush=True)
            yield side

    def _cpu_s(self, side: Deployment) -> dict[str, float]:
        return side.cpu_s() | {"server": self.postgres.cpu_s()}

    def _round(self, side: Deployment, seconds: float, backlog: int = 0) -> dict[str, float]:
        return self._rate(side, "peak", side.settings["callers"], int(seconds * 1000), backlog)

    def _rate(self, side: Deployment, request: str, *arguments: int) -> dict[str, float]:
        before = self._cpu_s(side)
        answer = side.producer.ask(request, *arguments)
        jobs = max(answer["jobs"], 1)  # A stall can outlast a round.
        used = {f"{name}_cpu_us": round((now - before[name]) / jobs * 1e6) for name, now in self._cpu_s(side).items()}
        return {"per_second": round(answer["jobs"] / answer["seconds"], 1), "waiting": answer["waiting"], **used}

    def _idle_percent(self, side: Deployment, seconds: float) -> dict[str, float]:
        before = self._cpu_s(side)
        time.sleep(seconds)
        return {name: round((now - before[name]) / seconds * 100, 1) for name, now in self._cpu_s(side).items()}

    def tune(self, system: JobSystem) -> dict[str, Any]:
        """Tries one change after another, and keeps those that raise the rate."""
        best, trials = system.settings, []
        if not self.plan.trial_s:
            return {"settings": best, "trials": trials}
        for change in ({}, *system.changes):
            with self._deployed(system, best | change) as side:
                self._round(side, self.plan.warm_up_s)
                trials.append({"settings": side.settings, **self._round(side, self.plan.trial_s)})
            best = max(trials, key=lambda trial: trial["per_second"])["settings"]
        return {"settings": best, "trials": trials}

    def rates(self, *entrants: tuple[JobSystem, Settings]) -> list[dict[str, Any]]:
        """Interleaves the systems' rounds."""
        rounds: dict[Deployment, list[dict[str, float]]] = {}
        with ExitStack() as stack:
            for entrant in entrants:
                side = stack.enter_context(self._deployed(*entrant))
                self._round(side, 2 * self.plan.warm_up_s)
                side.suspend()
                rounds[side] = []
            for _ in range(self.plan.rounds):
                for side, own in rounds.items():
                    with side.resumed():
                        own.append(self._round(side, self.plan.round_s))
            return [
                {"rounds": own, "verified": side.verify(), "versions": side.producer.description()["versions"]}
                for side, own in rounds.items()
            ]

    def latency(self, system: JobSystem, settings: Settings) -> dict[str, Any]:
        with self._deployed(system, settings) as side:
            side.producer.ask("latencies_ms", self.plan.latency_jobs // 10)
            times_ms = sorted(side.producer.ask("latencies_ms", self.plan.latency_jobs))
            side.verify()
            return {
                "settings": settings,
                "p50_ms": round(percentile(times_ms, 0.5), 2),
                "p99_ms": round(percentile(times_ms, 0.99), 2),
                "idle_percent": self._idle_percent(side, self.plan.idle_s),
            }

    def backlog(self, system: JobSystem, settings: Settings) -> dict[str, Any]:
        """Fills actorkit's pool while it has no worker, and then keeps the backlog at that depth under load.

        Each round is followed by a drain, without new jobs, and by a round of a second node, which has no backlog.
        """
        plan = self.plan
        with self._deployed(system, settings) as side, self._deployed(system, settings) as short:
            side.stop_workers()
            short.stop_workers()
            before_mb, begin_s = side.producer_mb(), time.monotonic()
            for filled in range(0, plan.backlog, FILL_JOBS):
                side.producer.ask("fill", settings["callers"], min(FILL_JOBS, plan.backlog - filled))
            side.wait_for_pool(lambda pool: pool["waiting"] == plan.backlog)
            result = {"fill_s": round(time.monotonic() - begin_s, 1), "before_mb": round(before_mb, 1)}
            result["filled_mb"] = round(side.producer_mb(), 1)
            rounds, drains, without = [], [], []
            for _ in range(plan.rounds):
                rounds.append(self._round_with_new_workers(side, plan.backlog))
                drains.append(self._rate(side, "drain", int(plan.drain_s * 1000)))
                side.stop_workers()  # A worker that stayed would drain the backlog during the other node's round.
                without.append(self._round_with_new_workers(short, 0))
                short.stop_workers()
            result["loaded_mb"] = round(side.producer_mb(), 1)
            verified = side.verify(has_backlog=True) + short.verify()
            return {**result, "rounds": rounds, "drains": drains, "rounds_without": without, "verified": verified}

    def _round_with_new_workers(self, side: Deployment, backlog: int) -> dict[str, float]:
        # Replacing the drained jobs during the round would slow the round down.
        side.producer.ask("fill", side.settings["callers"], max(0, backlog - side.producer.ask("waiting")))
        side.add_workers()
        self._round(side, self.plan.warm_up_s, backlog)
        return self._round(side, self.plan.round_s, backlog)

    def reruns_s(self, system: JobSystem, settings: Settings) -> list[float]:
        """The times from the kill of actorkit's worker to the start of its step on a worker that stood by."""
        times_s = []
        with self._deployed(system, settings | {"workers": 1, "slots": 1}) as side:
            time.sleep(self.plan.pool_age_s)
            for _ in range(self.plan.kills):
                number = side.producer.ask("start_endless")
                side.add_workers()
                side.wait_for_pool(lambda pool: pool["slots"] == 2)
                time.sleep(random.random())  # anywhere between two heartbeats
                killed_s = time.monotonic()
                kill_with_descendants(side.workers.pop(0))
                times_s.append(round(side.producer.ask("second_start_s", number) - killed_s, 3))
        if min(times_s) < 0:
            raise PeerFailed("a step started again while its worker was alive")
        return times_s

    def idle(self, system: JobSystem, settings: Settings) -> dict[str, Any]:
        """The percentages of a core that actorkit's idle pool takes, without workers and with many."""
        count, seconds = self.plan.idle_workers, 5 * self.plan.idle_s
        with self._deployed(system, settings | {"workers": 1}) as side:
            side.stop_workers()
            alone = self._idle_percent(side, seconds)
            for index in range(IDLE_PROCESSES):
                share = len(range(index, count, IDLE_PROCESSES))
                side.add_workers(["-m", "bench.compare.programs.actorkit_idle_workers", str(share), side.database])
            side.wait_for_pool(lambda pool: pool["slots"] == count)
            time.sleep(seconds)  # The members close the connections that only their start needed.
            return {"0 workers": alone, f"{count} workers": self._idle_percent(side, seconds)}


def measure_jobs(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file. The databases and logs go into ``directory``."""
    with Postgres(directory / "postgres") as postgres:
        measurement = Measurement(postgres, directory, QUICK if quick else Plan())
        systems = {system.name: measurement.tune(system) for system in SYSTEMS}
        rates = measurement.rates(*((system, systems[system.name]["settings"]) for system in SYSTEMS))
        for system, rate in zip(SYSTEMS, rates, strict=True):
            latency = measurement.latency(system, system.settings | system.for_latency)
            systems[system.name] |= {**rate, "latency": latency}
        return {
            "plan": asdict(measurement.plan),
            "postgres": postgres.settings(),
            "systems": systems,
            "reruns_s": measurement.reruns_s(ISOLATED, ISOLATED.settings),
            "backlog": measurement.backlog(SHARED, systems[SHARED.name]["settings"]),
        }


def main() -> None:
    by_name = {system.name: system for system in SYSTEMS}
    figures = {
        "rate": lambda measurement, *entrant: measurement.rates(entrant)[0],
        "trials": lambda measurement, system, settings: measurement.tune(replace(system, settings=settings)),
        "latency": Measurement.latency,
    }
    own_figures = {"backlog": Measurement.backlog, "kill": Measurement.reruns_s, "idle": Measurement.idle}
    parser = argparse.ArgumentParser(prog="python -m bench.compare.jobs", description=__doc__)
    parser.add_argument("figure", choices=[*figures, *own_figures])
    parser.add_argument("system", choices=by_name)
    parser.add_argument("changes", nargs="*", metavar="NAME=JSON", help="of the settings or the plan: slots=8 rounds=1")
    parser.add_argument("--quick", action="store_true", help="a smoke run")
    parser.add_argument("--data", type=Path, default=Path("/var/tmp"), help="the databases' directory (%(default)s)")
    arguments = parser.parse_intermixed_args()
    system, plan = by_name[arguments.system], asdict(QUICK if arguments.quick else Plan())
    if system.is_peer and arguments.figure in own_figures:
        parser.error(f"{arguments.figure} is measured only for actorkit: {ISOLATED.name} or {SHARED.name}")
    settings = system.settings | (system.for_latency if arguments.figure == "latency" else {})
    for name, _, value in (change.partition("=") for change in arguments.changes):
        if name not in settings | plan:
            parser.error(f"unknown setting {name!r}; choose from {', '.join(settings | plan)}")
        (settings if name in settings else plan)[name] = json.loads(value)
    with tempfile.TemporaryDirectory(prefix="compare-", dir=arguments.data, ignore_cleanup_errors=True) as name:
        directory = Path(name).resolve()
        directory.chmod(0o755)  # Under root, PostgreSQL runs as another user.
        with Postgres(directory / "postgres") as postgres:
            measure = (figures | own_figures)[arguments.figure]
            print(json.dumps(measure(Measurement(postgres, directory, Plan(**plan)), system, settings)))


if __name__ == "__main__":
    main()
