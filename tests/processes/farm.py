"""Processes of ``actorkit node`` and ``actorkit worker`` that run ``farm_steps``. Workers' names start with w."""

import json
import os
import signal
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager, contextmanager
from typing import NamedTuple

import psutil

from actorkit import ActorSystem, SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from actorkit.workers.listing import read_pool
from tests.processes.nodes import PROJECT
from tests.support.waiting import PATIENCE_S, until

SHARDS = 4
_COMMAND = "from actorkit.cli.main import main; main()"


class Start(NamedTuple):
    name: str
    worker: str
    pid: int
    key: str
    progress: str | None


class Farm:
    def __init__(self, directory, url, *, lease_s, interruptions_max=100, places=None):
        self.directory, self.url, self.processes = directory, url, {}
        self._node_settings = {
            "ACTORKIT_CLUSTER__LEASE_S": str(lease_s),
            "ACTORKIT_WORKFLOWS__INTERRUPTIONS_MAX": str(interruptions_max),
        }
        self._patience = f"import actorkit; actorkit.ClusterSettings.patience_s = {lease_s}; "
        self._places = places or {}
        (directory / "starts").touch()

    @contextmanager
    def running(self):
        try:
            yield self
        finally:
            for process in self.processes.values():
                process.kill()
                process.wait()

    @asynccontextmanager
    async def connected(self):
        """Open the client ``system``. Afterwards print the logs, which pytest shows after a failure."""
        settings = SystemSettings(persistence=PersistenceSettings(deadline_default_s=60))
        try:
            async with ActorSystem(self.url, client=True, shards=SHARDS, settings=settings) as self.system:
                yield self
        finally:
            for log in sorted(self.directory.glob("*.log")):
                print(f"---- {log.name}\n{log.read_text()[-4000:]}")

    def launch(self, name, *options):
        environment = {key: value for key, value in os.environ.items() if not key.startswith("ACTORKIT_")}
        if name.startswith("w"):
            command = [_COMMAND, "worker", "--serve=farm=2", "--grace-s=600"]
        else:
            command = [self._patience + _COMMAND, "node", f"--shards={SHARDS}"]
            environment |= self._node_settings
        if place := self._places.get(name):
            command += ["--listen", place.remoting, *place.arguments]
        environment |= {"PYTHONPATH": str(PROJECT), "ACTORKIT_NAME": name, "ACTORKIT_JOURNAL": self.url}
        # As on a new machine: on PostgreSQL, the others must wait for the lease of a killed process.
        environment["ACTORKIT_LOCK_DIRECTORY"] = tempfile.mkdtemp(prefix="locks-", dir=self.directory)
        command = [sys.executable, "-c", *command, "--operations=", *options, "tests.processes.farm_steps"]
        with (self.directory / f"{name}.log").open("w") as log:
            self.processes[name] = subprocess.Popen(
                command, cwd=self.directory, env=environment, stdout=log, stderr=log
            )

    async def up(self, *names):
        """Start those of the processes that are not running, and wait until all of them serve."""
        for name in set(names).difference(self.processes):
            self.launch(name)

        async def serve():
            assert [name for name in names if self.processes[name].poll() is not None] == []
            if not all('.started"' in self.log(name) for name in names):
                return False
            owners = {each.owner.partition("#")[0] for each in await self.system.store.status(range(SHARDS))}
            return set(names) <= owners | await self.workers()

        await until(serve, f"{names} serve", within_s=2 * PATIENCE_S)

    def log(self, name):
        return (self.directory / f"{name}.log").read_text()

    async def end(self, name, number=signal.SIGTERM):
        self.processes[name].send_signal(number)
        return await self.exit_status(name)

    async def exit_status(self, name):
        await until(lambda: self.processes[name].poll() is not None, f"{name} exits")
        return self.processes.pop(name).returncode

    async def end_nodes(self, number):
        for name in [name for name in self.processes if not name.startswith("w")]:
            await self.end(name, number)

    async def heartbeats(self):
        """Return the number of heartbeats of each incarnation of a node."""
        members = await self.system.store.list_members()
        return {each.member: each.beats for each in members if each.member.startswith(("n1#", "n2#"))}

    async def skip_leases(self):
        """Remove the nodes from the cluster, as the end of their leases would. They must all be dead."""
        for member in await self.heartbeats():
            await self.system.store.leave(member)

    async def workers(self):
        pool = await read_pool(self.system.store, "farm")
        return {each.id.partition("#")[0] for each in pool.workers if each.slots} if pool else set()

    async def is_idle(self):
        pool = await read_pool(self.system.store, "farm")
        return pool.running == pool.waiting == 0

    def starts(self, first_word):
        lines = (self.directory / "starts").read_text().split("\n")[:-1]
        return [start for line in lines if (start := Start(*json.loads(line))).name.split()[0] == first_word]

    def touch(self, file):
        (self.directory / file).touch()

    async def has_left(self, start):
        """Wait until an attempt of ``farm_render`` has ended, or its process has."""
        file = self.directory / f"{start.name} has left {start.worker}"
        await until(lambda: file.exists() or is_dead(start.pid), file.name)


def is_dead(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
