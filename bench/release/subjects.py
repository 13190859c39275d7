"""The measured processes of one tree. All have default settings."""

import asyncio
import json
import os
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from bench.http.sale_client import Backend, post
from bench.http.sale_cluster import ROOT
from bench.processes import free_port
from bench.quota import cpu_s
from bench.release import program
from bench.release.program import CALLERS, drive

LOG = ROOT / "bench" / "results" / "release.log"
POOLS = 1_000
REGIONS = 50
LARGE_POOLS = 16
HELD = 1_250
"""The reservations that each large pool has at first."""
BATCH = 50
WAIT_MAX_S = 120
SPREAD_S = 10
"""The time that the first node gets to hand shards to the others."""


class Subject:
    """Processes that run the code of one tree on one journal."""

    def __init__(self, tree: Path, journal: str) -> None:
        self.refused = 0
        """The requests that were sent again because a node was overloaded."""
        self._tree = tree
        self._journal = journal
        self._processes: list[asyncio.subprocess.Process] = []

    async def start(self) -> None:
        raise NotImplementedError

    async def run(self, load: str, count: int, interval_s: float) -> None:
        raise NotImplementedError

    def cpu_s(self) -> float:
        return sum(cpu_s(process.pid) for process in self._processes)

    async def kill(self) -> None:
        for process in self._processes:
            with suppress(ProcessLookupError):
                process.kill()
        for process in self._processes:
            await process.wait()

    async def _spawn(self, *arguments: str, **streams: Any) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORKIT_")}
        environment["PYTHONPATH"] = str(self._tree)
        self._processes.append(
            await asyncio.create_subprocess_exec(sys.executable, *arguments, cwd=self._tree, env=environment, **streams)
        )


class Program(Subject):
    """A process of ``program``. Its CPU time includes the callers and SQLite."""

    async def start(self) -> None:
        pipe = asyncio.subprocess.PIPE
        await self._spawn(program.__file__, self._journal, stdin=pipe, stdout=pipe)

    async def run(self, load: str, count: int, interval_s: float) -> None:
        [process] = self._processes
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps([load, count, interval_s]).encode() + b"\n")
        async for line in process.stdout:
            if line == b"done\n":
                return
        raise click.ClickException(f"The program of {self._tree} has exited during the load {load}.")


class Service(Subject):
    """The nodes of the capacity service. They get requests in turn, as from a plain load balancer."""

    def __init__(self, tree: Path, journal: str, nodes: int) -> None:
        super().__init__(tree, journal)
        self._nodes = nodes
        self._backends: list[Backend] = []

    async def start(self) -> None:
        for _ in range(self._nodes):
            await self._start_node()
        if self._nodes > 1:
            await asyncio.sleep(SPREAD_S)
        await drive(self._create, POOLS + LARGE_POOLS, 0)
        for number in range(LARGE_POOLS * HELD // BATCH):
            await self._send(number, "reserve-each", reservations=[_large_pool(number)] * BATCH)

    async def _start_node(self) -> None:
        port = free_port()
        # Names decide the placement, and so how many orders cross nodes. Both trees need the same ones.
        name = f"node-{len(self._backends) + 1}"
        command = ["-m", "examples.capacity_service", "node", "--name", name, "--journal", self._journal]
        command += ["--http", f"127.0.0.1:{port}", "--operations", "127.0.0.1:0"]
        with LOG.open("ab") as log:
            await self._spawn(*command, stdout=log, stderr=log)
        backend = Backend(port)
        self._backends.append(backend)
        async with asyncio.timeout(WAIT_MAX_S):
            while not await backend.check():
                if self._processes[-1].returncode is not None:
                    raise click.ClickException(f"A node of {self._tree} has exited at its start. See {LOG}.")
                await asyncio.sleep(0.1)

    async def _create(self, number: int) -> None:
        await self._send(number, "pools", pool_id=f"p{number}", capacity=10**9, region=f"r{number % REGIONS}")

    async def run(self, load: str, count: int, interval_s: float) -> None:
        callers = CALLERS
        if load == "two-pools":
            # More callers would only queue for the same pairs.
            callers = LARGE_POOLS
        await drive(partial(self._request, load), count, interval_s, callers)

    async def _request(self, load: str, number: int) -> None:
        if load == "reserve":
            await self._send(number, "reserve", pool_id=f"p{number % POOLS}")
        elif load == "two-pools":
            await self._send(number, "reserve-all", reservations=[_large_pool(2 * number), _large_pool(2 * number + 1)])
        else:
            # Each filter differs, so that the service's cache of recent answers does not hide the query.
            await self._send(number, "availability", region=f"r{number % REGIONS}", min_remaining=number)

    async def _send(self, number: int, name: str, **body: Any) -> None:
        backend = self._backends[number % self._nodes]
        request = post(f"/rpc/{name}", body)
        async with asyncio.timeout(WAIT_MAX_S):
            answer = await backend.send(request)
            while answer.status in (429, 503):
                self.refused += 1
                await asyncio.sleep(0.5)
                answer = await backend.send(request)
        if answer.status != 200:
            raise click.ClickException(f"{self._tree} answered /rpc/{name} with {answer.status}: {answer.body!r}")


def _large_pool(number: int) -> dict[str, str]:
    return {"pool_id": f"p{POOLS + number % LARGE_POOLS}"}
