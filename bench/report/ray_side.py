"""Measures Ray in a process of its own: ``python -m bench.report.ray_side JOB.pickle RESULT.json``.

``experiments`` writes the job. Its plans hold the replies and states that actorkit's own base classes gave.
This module and all that it imports must run on Python 3.14, so they cannot use ``lazy import``.
"""

import asyncio
import gc
import json
import pickle
import platform
import sqlite3
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

from bench.report.driver import Plans, time_plans
from bench.report.local_ray import local_ray
from bench.report.with_ray import RayActors


async def _measure(plans: Plans, rounds: int) -> dict[str, Any]:
    with ExitStack() as stack:
        try:
            ray = stack.enter_context(local_ray())
        except ImportError as error:
            return {"missing": {"Ray": f"it could not be imported ({error})"}, "versions": {}, "runs": []}
        actors = RayActors(ray)
        implementations = {"ray": actors.start, "ray_batched": partial(actors.start, batched=True)}
        runs = await time_plans(implementations, plans, rounds)
    versions = {
        "Ray": ray.__version__,
        "Ray's Python": platform.python_version(),
        "Ray's SQLite": sqlite3.sqlite_version,
    }
    return {"missing": {}, "versions": versions, "runs": runs}


def main() -> None:
    job, result = map(Path, sys.argv[1:])
    plans, rounds, gc_thresholds = pickle.loads(job.read_bytes())
    gc.set_threshold(*gc_thresholds)  # The other sides run with the thresholds of ``actorkit.run``.
    result.write_text(json.dumps(asyncio.run(_measure(plans, rounds))))


if __name__ == "__main__":
    main()
