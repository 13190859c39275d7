"""The processes of one job queue: a producer and its workers, on a database of their own."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import psutil

from bench.compare.job_systems import JobSystem, Settings
from bench.compare.processes import (
    ANSWER_MAX_S,
    PeerFailed,
    RunningProgram,
    family_cpu_s,
    kill_with_descendants,
    program_environment,
)
from bench.compare.programs.job_queue import PIPE, SETTINGS

POOL = "compare"
ACTORKIT = "-m", "_actorkit_main"
"""The ``actorkit`` command, which the environments do not install."""


class Deployment:
    """Entering starts the producer. Leaving kills all processes."""

    def __init__(self, system: JobSystem, settings: Settings, python: Path, database: str, parent: Path) -> None:
        self.system = system
        self.settings = settings
        self.database = database
        self.workers: list[subprocess.Popen[bytes]] = []
        self._python = python
        self._module = f"bench.compare.programs.{system.module}"
        self._directory = Path(tempfile.mkdtemp(prefix=f"{system.name}-", dir=parent))
        self._place = {"cwd": self._directory, "env": program_environment(self._directory)}
        self._stack = ExitStack()
        self.producer = RunningProgram([python, "-m", self._module], database, self._directory)

    def __enter__(self) -> Deployment:
        os.mkfifo(self._directory / PIPE)
        (self._directory / SETTINGS).write_text(json.dumps(self.settings))
        self._stack.enter_context(self.producer)
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.close()

    def _worker_arguments(self) -> list[str]:
        if self.system.is_peer:
            return ["-m", self._module, "worker", self.database]
        options = [f"--journal={self.database}", "--listen=127.0.0.1:0", f"--serve={POOL}={self.settings['slots']}"]
        options.append(f"--slots-per-process={self.settings['slots_per_process']}")
        return [*ACTORKIT, "worker", self._module, *options]

    def add_workers(self, arguments: Sequence[str] = ()) -> None:
        """Starts the workers of the settings, and waits until they serve. ``arguments`` follow ``python``."""
        self.producer.description()  # The producer creates the tables.
        command, logs = [self._python, *(arguments or self._worker_arguments())], {}
        for _ in range(self.settings["workers"]):
            with tempfile.NamedTemporaryFile(prefix="worker-", suffix=".log", dir=self._directory, delete=False) as log:
                worker = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **self._place)
            self._stack.callback(kill_with_descendants, worker)
            self.workers.append(worker)
            logs[worker] = Path(log.name)
        until_s = time.monotonic() + ANSWER_MAX_S
        for worker, file in logs.items():
            while "serves" not in (output := file.read_text(errors="replace")).split():
                if worker.poll() is not None or time.monotonic() > until_s:
                    raise PeerFailed(f"a worker of {self.system.title} did not start: {output[-500:]}")
                time.sleep(0.02)

    def stop_workers(self) -> None:
        """Lets the workers finish their running jobs and exit."""
        while self.workers:
            worker = self.workers.pop()
            worker.terminate()
            worker.wait(ANSWER_MAX_S)

    def suspend(self) -> None:
        """Freezes a peer's workers, whose polling would take CPU from another system's round."""
        if self.system.is_peer:
            for worker in self.workers:
                psutil.Process(worker.pid).suspend()

    @contextmanager
    def resumed(self) -> Iterator[None]:
        for worker in self.workers:
            psutil.Process(worker.pid).resume()
        yield
        self.suspend()

    def cpu_s(self) -> dict[str, float]:
        workers_s = sum(family_cpu_s(worker.pid) for worker in self.workers)
        return {"producer": family_cpu_s(self.producer.pid), "workers": workers_s}

    def producer_mb(self) -> float:
        return psutil.Process(self.producer.pid).memory_info().rss / 1e6

    def wait_for_pool(self, is_ready: Callable[[dict[str, Any]], bool]) -> None:
        """Reads actorkit's pool in another process, because reading a backlog would add to the node's memory."""
        command = [self._python, *ACTORKIT, "workers", POOL, f"--journal={self.database}", "--json"]
        until_s = time.monotonic() + ANSWER_MAX_S
        while not is_ready(pool := json.loads(subprocess.check_output(command, timeout=ANSWER_MAX_S, **self._place))):
            if time.monotonic() > until_s:
                raise PeerFailed(f"the pool stays at {pool['slots']} slots and {pool['waiting']} waiting jobs")

    def verify(self, *, has_backlog: bool = False) -> int:
        """Fails unless every job, outside a backlog, ran once and is stored as succeeded. Returns their number."""
        found = self.producer.ask("audit")
        if found["wrong"] or (found["waiting"] and not has_backlog):
            raise PeerFailed(f"{self.system.title} did not run and store every job once: {found}")
        return found["done"]
