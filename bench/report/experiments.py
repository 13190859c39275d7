"""The points of both figures, the published totals, and the order in which the sides are measured."""

import asyncio
import gc
import json
import os
import pickle
import platform
import sqlite3
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

import actorkit
from bench.report import with_actorkit, with_python, workloads
from bench.report.driver import Plans, time_plans

_ROOT: Final = Path(__file__).parents[2]

# Seconds in plain Python and on Ray, by snapshot interval (0 is none) and by the number of actors.
_PUBLISHED_BANK: Final = {
    100: (7.106, 32.914),
    300: (5.953, 12.24),
    500: (5.534, 9.281),
    1000: (5.89, 8.533),
    2500: (6.792, 9.008),
    5000: (8.357, 11.194),
    0: (12.116, 15.726),
}
_PUBLISHED_SHIPPING: Final = {
    1: (95.88, 107.35),
    2: (94.98, 100.82),
    3: (95.98, 81.93),
    4: (94.97, 75.77),
    5: (94.27, 69.94),
    20: (96.32, 83.18),
}


@dataclass(frozen=True)
class Sizes:
    """The defaults are the report's, except for ``wave_events`` and the sequential run, which are ours."""

    bank_events: int = 10_000
    intervals: tuple[int, ...] = tuple(_PUBLISHED_BANK)
    shipping_events: int = 20_000
    ships: tuple[int, ...] = tuple(_PUBLISHED_SHIPPING)
    shipping_interval: int = 300
    wave_events: int = 100
    sequential_events: int = 1_000
    sequential_interval: int = 500


QUICK: Final = Sizes(
    bank_events=600,
    intervals=(100, 300, 0),
    shipping_events=700,
    ships=(1, 2),
    sequential_events=200,
    sequential_interval=100,
)


async def measure(sizes: Sizes, *, rounds: int = 1, ray_python: str = sys.executable) -> dict[str, Any]:
    """Returns the results as JSON values. If ``ray_python`` cannot import Ray, ``missing`` says so.

    Raises:
        WrongResultError: actorkit or plain Python returned a wrong reply, or recovered a wrong state.
        CalledProcessError: Ray's side did so, or failed in another way.
    """
    plans = {
        "bank": {each: workloads.bank(sizes.bank_events, each, sizes.wave_events) for each in sizes.intervals},
        "sequential": {
            sizes.sequential_interval: workloads.bank(sizes.sequential_events, sizes.sequential_interval, None)
        },
        "shipping": {
            each: workloads.shipping(sizes.shipping_events, each, sizes.shipping_interval, sizes.wave_events)
            for each in sizes.ships
        },
    }
    results = _empty_results(sizes, rounds, plans)
    runs = await time_plans({"actorkit": with_actorkit.start, "python": with_python.start}, plans, rounds)
    # Ray starts last, so that its background processes do not slow the others.
    ray_side = await asyncio.to_thread(_measure_ray, ray_python, plans, rounds)
    results["missing"] |= ray_side["missing"]
    results["versions"] |= ray_side["versions"]
    for figure, x, name, quantities in [*runs, *ray_side["runs"]]:
        [point] = [each for each in results[figure] if each["x"] == x]
        point["runs"].setdefault(name, []).append(quantities)
    return results


def _measure_ray(python: str, plans: Plans, rounds: int) -> dict[str, Any]:
    with tempfile.TemporaryDirectory() as directory:
        job = Path(directory, "job.pickle")
        result = Path(directory, "result.json")
        job.write_bytes(pickle.dumps((plans, rounds, gc.get_threshold())))
        subprocess.run([python, "-m", "bench.report.ray_side", job, result], cwd=_ROOT, check=True)
        return json.loads(result.read_text())


def _empty_results(sizes: Sizes, rounds: int, plans: Plans) -> dict[str, Any]:
    results: dict[str, Any] = {
        "sizes": asdict(sizes),
        "workload": {
            "accounts": workloads.ACCOUNTS,
            "ports": workloads.PORTS,
            "events_per_query": workloads.EVENTS_PER_QUERY,
        },
        "published_events": {"bank": Sizes.bank_events, "shipping": Sizes.shipping_events},
        "rounds": rounds,
        "processors": os.cpu_count(),
        "versions": {
            "actorkit": actorkit.__version__,
            "Python": platform.python_version(),
            "SQLite": sqlite3.sqlite_version,
        },
        "missing": {},
    }
    for figure, by_x in plans.items():
        results[figure] = [{"x": x, "requests": len(workload.replies), "runs": {}} for x, workload in by_x.items()]
    for figure, published in (("bank", _PUBLISHED_BANK), ("shipping", _PUBLISHED_SHIPPING)):
        for point in results[figure]:
            point["published_s"] = dict(zip(("python", "ray"), published[point["x"]], strict=True))
    return results
