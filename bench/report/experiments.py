"""The points of both figures, the published totals, and the loop that measures them."""

import asyncio
import gc
import os
import platform
import sqlite3
import sys
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, Final

import actorkit
from bench.measure import scratch
from bench.report import with_actorkit, with_python, workloads
from bench.report.driver import Implementation, time_run
from bench.report.local_ray import local_ray
from bench.report.with_ray import RayActors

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


async def measure(sizes: Sizes, *, rounds: int = 1) -> dict[str, Any]:
    """Returns the results as JSON values. If Ray cannot be imported, ``missing`` says so.

    Raises:
        WrongResultError: An implementation returned a wrong reply, or recovered a wrong state.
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

    async def run_all(implementations: dict[str, Implementation]) -> None:
        for figure, by_x in plans.items():
            for point, workload in zip(results[figure], by_x.values(), strict=True):
                for name, implementation in [*implementations.items()] * rounds:
                    if figure == "sequential" and name == "ray_batched":
                        continue  # A single request is no batch.
                    with scratch() as directory:
                        run = await time_run(implementation, workload, directory)
                    point["runs"].setdefault(name, []).append(run)
                    print(f"{figure} {point['x']}, {name}: {run['total_s']:.2f} s", file=sys.stderr)
                    await asyncio.sleep(0)  # Ray's calls block the loop, so Ctrl-C takes effect here.

    with ExitStack() as stack:
        # The plans are large, and the garbage collector must not scan them during a run.
        gc.freeze()
        stack.callback(gc.unfreeze)
        await run_all({"actorkit": with_actorkit.start, "python": with_python.start})
        # Ray starts last, so that its background processes do not slow the others.
        try:
            ray = stack.enter_context(local_ray())
        except ImportError as error:
            results["missing"]["Ray"] = f"it could not be imported ({error})"
        else:
            results["versions"]["Ray"] = ray.__version__
            actors = RayActors(ray)
            await run_all({"ray": actors.start, "ray_batched": partial(actors.start, batched=True)})
    return results


def _empty_results(sizes: Sizes, rounds: int, plans: dict[str, dict[int, workloads.Workload]]) -> dict[str, Any]:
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
