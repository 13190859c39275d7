"""Measures each size of cluster beside as many separate nodes, in alternating rounds."""

import os
import resource
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import Any

import uvloop

from bench.compare.peers import interpreter
from bench.compare.processes import Postgres
from bench.compare.scale.callers import LOADS, Callers, Load
from bench.compare.scale.clock import VirtualClock
from bench.compare.scale.clusters import PacedNodes, in_slow_motion


@dataclass(frozen=True)
class Plan:
    """The sizes of the measurement, and its durations in virtual time."""

    sizes: tuple[int, ...] = (3, 6)
    hot_size: int = 3
    """The cluster that also gets the loads on one hot pool."""
    pools_each: int = 500
    callers_each: int = 64
    rounds: int = 5
    lead_in_s: float = 0.3
    """A node adapts its flushes to the load four times a second."""
    round_s: float = 0.5


QUICK = Plan(sizes=(3,), pools_each=20, callers_each=8, rounds=1, lead_in_s=0.05, round_s=0.2)


def _round(plan: Plan, postgres: Postgres, clusters: Sequence[PacedNodes], load: Load) -> dict[str, float]:
    callers = Callers(clusters, load)
    cores = os.sched_getaffinity(0)
    begin_cpu_s = postgres.cpu_s()
    os.sched_setaffinity(0, [min(cores)])
    try:
        figures = uvloop.run(callers.play(plan.callers_each, plan.lead_in_s, plan.round_s))
    finally:
        os.sched_setaffinity(0, cores)
    return figures | {"server_cpu_us": round((postgres.cpu_s() - begin_cpu_s) / callers.granted * 1e6, 1)}


def _measure_size(plan: Plan, size: int, python: Path, postgres: Postgres, directory: Path) -> dict[str, Any]:
    """A round's rate is that of all its nodes together, also where they are separate."""
    place = python, postgres, directory
    cluster = PacedNodes(size, size * plan.pools_each, *place, VirtualClock(size, directory))
    separate_clock = VirtualClock(size, directory)
    separate = [PacedNodes(1, plan.pools_each, *place, separate_clock) for _ in range(size)]
    order = [name for name, load in LOADS.items() if size == plan.hot_size or not load.is_hot]
    sides: dict[str, Any] = {name: {"rounds": []} for name in order}
    with in_slow_motion([cluster]), in_slow_motion(separate):
        for _ in range(plan.rounds):
            for name in order:
                clusters = [cluster]
                if LOADS[name].is_separate:
                    clusters = separate
                sides[name]["rounds"].append(_round(plan, postgres, clusters, LOADS[name]))
            order.reverse()
    for name, side in sides.items():
        per_second = median(each["per_second"] for each in side["rounds"])
        print(f"    {size} nodes, {name}: {per_second:,.0f} in a virtual second", flush=True)
    with cluster.running(cluster.database, 1):
        cluster.wait_until_ready()
        verified = cluster.check_stored()
    return {"nodes": size, "sides": sides, "verified": verified}


def measure_plan(plan: Plan, python: Path, directory: Path) -> dict[str, Any]:
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))  # The callers need thousands of connections.
    version = subprocess.check_output([python, "--version"], text=True).split()[-1]
    with Postgres(directory / "postgres", max_connections="400") as postgres:
        return {
            "versions": {"Python": version},
            "plan": asdict(plan),
            "postgres": postgres.settings(),
            "clusters": [_measure_size(plan, size, python, postgres, directory) for size in plan.sizes],
        }


def measure_scale(directory: Path, *, quick: bool) -> dict[str, Any]:
    """The entry in the results file. The databases and logs go into ``directory``."""
    plan = Plan()
    if quick:
        plan = QUICK
    return measure_plan(plan, interpreter("actorkit"), directory)
