"""What the job programs share: the load, and the named pipe through which each job tells its producer that it started.

The pipe spares every system the polling for results. A producer and its workers share their working directory, which
holds the pipe and the settings. ``python -m bench.compare.programs.NAME worker DATABASE`` starts a peer's worker, which
prints ``serves`` when it is ready, as ``actorkit worker`` does.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import struct
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

PIPE = "starts"
SETTINGS = "settings.json"
PAUSE_S = 0.01, 0.03
"""The range of the pause before a job on an idle pool. It is random, so that calls do not fall in step with polls."""
_START = struct.Struct("qd")
"""A job's number and ``time.monotonic()``, which all processes of a machine share."""


def read_settings() -> dict[str, Any]:
    return json.loads(Path(SETTINGS).read_text())


@cache
def _pipe() -> int:
    return os.open(PIPE, os.O_WRONLY)


def report_start(number: int) -> int:
    """The whole work of a job."""
    os.write(_pipe(), _START.pack(number, time.monotonic()))
    return number


@dataclass
class JobQueue:
    """A producer that is ready to enqueue."""

    enqueue: Callable[[int], Awaitable[object]]
    """Takes the job's number, and returns after the commit."""
    has_unfinished: Callable[[], Awaitable[bool]]
    succeeded: Callable[[], Awaitable[list[int]]]
    """The numbers of the jobs whose success is stored."""
    packages: list[str]
    versions: dict[str, str] = field(default_factory=dict)
    settings: dict[str, object] = field(default_factory=dict)


class JobControl:
    """The requests on a producer's standard input. ``RunningProgram`` bounds the wait for each answer."""

    def __init__(self, queue: JobQueue) -> None:
        self._queue = queue
        self._starts = bytearray()
        """How often each job has started, by number. A byte per job hardly adds to the measured memory."""
        self._started = 0
        self._last_start_s = 0.0
        self._room = asyncio.Semaphore(0)
        """Released by each start."""
        pipe = os.open(PIPE, os.O_RDWR)  # As a writer too, so that the pipe outlives the workers.
        asyncio.get_running_loop().add_reader(pipe, self._read_starts, pipe)

    def _read_starts(self, pipe: int) -> None:
        for number, start_s in _START.iter_unpack(os.read(pipe, 4096 * _START.size)):
            self._starts[number] += 1
            self._started += 1
            self._last_start_s = start_s
            self._room.release()

    def _new_number(self) -> int:
        self._starts.append(0)
        return len(self._starts) - 1

    async def _until_started(self, count: int) -> None:
        while self._started < count:
            await self._room.acquire()

    async def _until_finished(self) -> None:
        await self._until_started(len(self._starts))
        while await self._queue.has_unfinished():
            await asyncio.sleep(0.005)

    async def peak(self, callers: int, for_ms: int, backlog: int) -> dict[str, float]:
        """Keeps ``callers`` jobs under way, beyond the backlog: each start lets one caller enqueue another job.

        Without a backlog, the time ends when the last result is stored. With one, nothing is drained, and the answer
        counts the starts or the new jobs, whichever are fewer.
        """
        enqueued, started, begin_s = len(self._starts), self._started, time.monotonic()

        async def caller() -> None:
            while time.monotonic() < begin_s + for_ms / 1000:
                if len(self._starts) - self._started < backlog + callers:
                    await self._queue.enqueue(self._new_number())
                else:
                    await self._room.acquire()
            self._room.release()  # Lets the next waiting caller see that the time is over.

        await asyncio.gather(*(caller() for _ in range(callers)))
        if not backlog:
            await self._until_finished()
        return {
            "jobs": min(len(self._starts) - enqueued, self._started - started),
            "seconds": time.monotonic() - begin_s,
            "waiting": await self.waiting(),
        }

    async def drain(self, for_ms: int) -> dict[str, float]:
        """Counts the starts of waiting jobs, and enqueues none. The time ends early if no job is left."""
        started, begin_s = self._started, time.monotonic()
        with suppress(TimeoutError):
            async with asyncio.timeout(for_ms / 1000):
                await self._until_started(len(self._starts))
        return {"jobs": self._started - started, "seconds": time.monotonic() - begin_s, "waiting": await self.waiting()}

    async def fill(self, callers: int, jobs: int) -> None:
        """Enqueues jobs without waiting for their starts."""
        remaining = iter(range(jobs))

        async def caller() -> None:
            for _ in remaining:
                await self._queue.enqueue(self._new_number())

        await asyncio.gather(*(caller() for _ in range(callers)))

    async def waiting(self) -> int:
        """The number of jobs that have not started."""
        return len(self._starts) - self._started

    async def latencies_ms(self, jobs: int) -> list[float]:
        """The times from the call to the job's start, for one job at a time."""
        found = []
        for _ in range(jobs):
            await asyncio.sleep(random.uniform(*PAUSE_S))
            called_s = time.monotonic()
            await self._queue.enqueue(self._new_number())
            await self._until_started(len(self._starts))
            found.append((self._last_start_s - called_s) * 1e3)
        await self._until_finished()
        return found

    async def audit(self) -> dict[str, int]:
        """Counts the jobs that ran once and are stored as succeeded, those that have not run, and all others."""
        succeeded = set(await self._queue.succeeded())
        done = sum(self._starts[number] == 1 for number in succeeded)
        waiting = sum(not starts and number not in succeeded for number, starts in enumerate(self._starts))
        return {"done": done, "waiting": waiting, "wrong": len(self._starts) - done - waiting}
