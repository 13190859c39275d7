"""The steps of ``farm``. They record their starts in the current directory, and wait for files in it."""

import asyncio
import ctypes
import json
import os
import resource
import time
from pathlib import Path

from actorkit import Run, Workers, dependency, inject, last_progress, progress, publish, step, step_key, workflow
lazy from tests.processes.farm_model import Model

pool = Workers("farm")


def record(name: str) -> None:
    with open("starts", "a") as file:
        file.write(json.dumps([name, os.environ["ACTORKIT_NAME"], os.getpid(), step_key(), last_progress()]) + "\n")


@dependency
def farm_model() -> Model:
    return Model()


@step(on=pool)
def farm_frame(name: str, model: Model = inject(farm_model)) -> bool:
    """Return True if it is time to stop."""
    record(name)
    return Path(model.render("enough")).exists()


@workflow
async def farm_film(run: Run) -> int:
    count = 2
    while not any(await asyncio.gather(*(farm_frame(f"frame {run.id} {n}") for n in (count - 2, count - 1)))):
        count += 2
    return count


@step(on=pool)
def farm_render(name: str) -> str:
    """Run until the test lets this step finish, and return the worker's name."""
    record(name)
    worker = os.environ["ACTORKIT_NAME"]
    publish(f"began on {worker}")
    try:
        while not any(Path(each).exists() for each in (f"finish {name}", f"finish {name} on {worker}")):
            progress(f"{name} is half done")
            time.sleep(0.05)
        publish(f"ended on {worker}")
        return worker
    finally:
        Path(f"{name} has left {worker}").touch()


@step(on=pool)
def farm_hog(name: str) -> None:
    record(name)
    while True:
        ctypes.PyDLL(None).sleep(3600)  # PyDLL keeps the GIL.


def segfault(name: str) -> None:
    record(name)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ctypes.string_at(0)


farm_crash = step(name="farm_crash", on=pool)(segfault)
farm_crash_twice = step(name="farm_crash_twice", on=pool, attempts=2)(segfault)
