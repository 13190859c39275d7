"""The one caller that times every implementation, and verifies its results."""

import gc
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, Protocol, TypeAlias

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


class WrongResultError(Exception):
    """An implementation disagrees with the rules, so its time means nothing."""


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
