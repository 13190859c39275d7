"""The one caller that times every implementation, and verifies its results."""

import asyncio
import gc
import sys
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeAlias

from bench.measure import scratch
from bench.report.workloads import Check, Request, Workload


class Actors(Protocol):
    """The running actors of one workload."""

    async def send(self, requests: list[Request]) -> list[Any]:
        """Sends the requests in order. Returns their replies once all their events are on disk."""
        ...

    async def recover(self, actor: str, version: int) -> Any:
        """Rebuilds a state from the newest stored snapshot up to ``version``, and the stored events after it."""
        ...

    async def snapshots(self) -> int:
        """Returns the number of snapshots that have been stored."""
        ...


Implementation: TypeAlias = Callable[[Workload, Path], AbstractAsyncContextManager[Actors]]
"""Starts the actors of a workload, with their files in an empty directory."""

Plans: TypeAlias = dict[str, dict[int, Workload]]
"""The workloads by figure, and by the value on its horizontal axis."""


class Run(NamedTuple):
    figure: str
    x: int
    implementation: str
    quantities: dict[str, float]


class WrongResultError(Exception):
    """An implementation disagrees with the rules, so its time means nothing."""


async def time_plans(implementations: dict[str, Implementation], plans: Plans, rounds: int) -> list[Run]:
    """Times each implementation ``rounds`` times on each workload."""
    runs: list[Run] = []
    # The plans are large, and the garbage collector must not scan them during a run.
    gc.freeze()
    try:
        for figure, by_x in plans.items():
            for x, workload in by_x.items():
                for name, implementation in [*implementations.items()] * rounds:
                    if figure == "sequential" and name == "ray_batched":
                        continue  # A single request is no batch.
                    with scratch() as directory:
                        quantities = await time_run(implementation, workload, directory)
                    runs.append(Run(figure, x, name, quantities))
                    print(f"{figure} {x}, {name}: {quantities['total_s']:.2f} s", file=sys.stderr)
                    await asyncio.sleep(0)  # Ray's calls block the loop, so Ctrl-C takes effect here.
    finally:
        gc.unfreeze()
    return runs


async def time_run(implementation: Implementation, workload: Workload, directory: Path) -> dict[str, float]:
    """Returns the total time, the part of it that the checks took, and the number of stored snapshots.

    Starting the actors, and verifying their replies and final states, are not timed.
    """
    async with implementation(workload, directory) as actors:
        replies: list[Any] = []
        checks_s = 0.0
        gc.collect()
        begin_s = time.perf_counter()
        for requests, check in workload.waves:
            replies += await actors.send(requests)
            if check is not None:
                check_begin_s = time.perf_counter()
                await _verify(actors, check)
                checks_s += time.perf_counter() - check_begin_s
        total_s = time.perf_counter() - begin_s
        snapshots = await actors.snapshots()
        for number, (reply, expected) in enumerate(zip(replies, workload.replies, strict=True)):
            if reply != expected:
                raise WrongResultError(f"Request {number} returned {reply!r}, but the rules give {expected!r}.")
        for end in workload.ends:
            await _verify(actors, end)
    return {"total_s": total_s, "checks_s": checks_s, "snapshots": snapshots}


async def _verify(actors: Actors, check: Check) -> None:
    state = await actors.recover(check.actor, check.version)
    if state != check.state:
        raise WrongResultError(
            f"{check.actor} recovered {state!r} at version {check.version}, but the rules give {check.state!r}."
        )
