"""The processes that serve the loads: nodes of the capacity service, or a peer. Each has a database of its own."""

import subprocess
import sys
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from bench.compare.environments import ROOT
from bench.compare.processes import (
    ANSWER_MAX_S,
    PeerFailed,
    Postgres,
    RunningProgram,
    family_cpu_s,
    kill_with_descendants,
    program_environment,
    reserved_port,
)
from bench.compare.service.client import Client, Played
from bench.compare.service.loads import Ledger, Request, creation, description, reservation
from bench.compare.service.owners import Owners

SETUP_CALLERS = 64
SETTLED_S = 1.5
"""A cluster is ready when no shard has moved for this long."""
_OWNERS = """
    SELECT owner, count(*), sum(lease.epoch) FROM actorkit.shard LEFT JOIN actorkit.lease USING (shard)
    GROUP BY owner ORDER BY owner"""


class Deployment(ABC):
    """Remembers all reservations that its processes acknowledge, also across restarts."""

    title: str

    def __init__(self, processes: int, pools: int, python: Path, postgres: Postgres, parent: Path) -> None:
        self.processes = processes
        self.database = postgres.new_database()
        self.ports: list[int] = []
        self.pids: list[int] = []
        self.pools = pools
        self._python = python
        self._postgres = postgres
        self._directory = Path(tempfile.mkdtemp(prefix="service-", dir=parent))
        self.ledger = Ledger(pools)
        self.owners = Owners()
        self._first_answer: bytes | None = None

    @abstractmethod
    def running(self, database: str, processes: int) -> AbstractContextManager[None]:
        """Starts processes that reach the database by this URL, without waiting for them. Leaving kills them."""

    @abstractmethod
    def wait_until_ready(self) -> None: ...

    @abstractmethod
    def stop(self) -> None:
        """Lets the processes exit in order, if they have anything to hand over."""

    def cpu_s(self) -> float:
        return sum(map(family_cpu_s, self.pids))

    def play(
        self,
        requests: Iterable[Request],
        seconds: float | None = None,
        callers: int = SETUP_CALLERS,
        *,
        arrivals_per_s: float = 0.0,
    ) -> Played:
        client = Client(self.ports, callers, self.owners, arrivals_per_s=arrivals_per_s)
        played = client.play(requests, seconds)
        self.ledger.record(played.reservations)
        return played

    def create_pools(self) -> None:
        self.play(map(creation, range(self.pools)))

    def check_deduplication(self) -> None:
        """Sends one key several times at once, through all processes. Every check must get the first answer."""
        copies = 2 * len(self.ports)
        answers = Client(self.ports, copies, Owners()).play([reservation(0, b"repeated")] * copies).reservations
        if self._first_answer is None:
            self._first_answer = answers[0]
            self.ledger.record(answers[:1])
        if set(answers) != {self._first_answer}:
            raise PeerFailed(f"{self.title} did not deduplicate a repeated idempotency key")

    def check_stored(self) -> int:
        """Fails unless every acknowledged reservation is stored exactly once. Returns their number."""
        if wrong := self.ledger.wrong_pools(self.play(map(description, self.ledger.pools)).pools):
            raise PeerFailed(f"{len(wrong):,} pools of {self.title} differ from their answers, such as {wrong[0]}")
        return len(self.ledger)


class SqlService(Deployment):
    title = "the SQL service"
    module = "bench.compare.programs.sql_service"

    @contextmanager
    def running(self, database: str, processes: int) -> Iterator[None]:
        command = [self._python, "-m", self.module]
        with ExitStack() as stack:
            self._programs = [
                stack.enter_context(RunningProgram(command, database, self._directory)) for _ in range(processes)
            ]
            self.ports = [program.port for program in self._programs]
            self.pids = [program.pid for program in self._programs]
            yield

    def wait_until_ready(self) -> None:
        for program in self._programs:
            program.description()

    def stop(self) -> None:
        """The processes hold nothing."""

    def versions(self) -> dict[str, Any]:
        return self._programs[0].description()["versions"]

    def use(self, processes: int, connections: int) -> None:
        """Sends the next requests to so many of the processes, which share so many database connections."""
        used = self._programs[:processes]
        for program in used:
            program.ask("connections", connections // processes)
        self.ports = [program.port for program in used]

    def check_stored(self) -> int:
        acknowledged = super().check_stored()
        (rows,) = map(int, self._postgres.run(self.database, "SELECT count(*) FROM reservation"))
        if rows != acknowledged:
            raise PeerFailed(f"{self.title} has {rows:,} reservations instead of {acknowledged:,}")
        return acknowledged


class GroupCommitService(SqlService):
    title = "the SQL service with group commit"
    module = "bench.compare.programs.group_commit_service"

    def use(self, processes: int, connections: int, writers: int = 1) -> None:
        """Each process also gets ``writers`` connections for its group commits."""
        super().use(processes, connections)
        for program in self._programs:
            program.ask("writers", writers)


class BasketService(SqlService):
    title = "the SQL service with baskets"
    module = "bench.compare.programs.basket_service"


class Nodes(Deployment):
    """``examples/capacity_service`` with its default settings, apart from its addresses."""

    title = "the capacity service"
    module = "examples.capacity_service"
    tree = ROOT
    """The source tree whose code the nodes run."""
    options: tuple[str, ...] = ()
    """Further options of each node's command."""

    @contextmanager
    def running(self, database: str, processes: int) -> Iterator[None]:
        self.owners = Owners()
        self.ports = [reserved_port() for _ in range(processes)]
        with ExitStack() as stack:
            self._nodes = [self._start(stack, number, database) for number in range(processes)]
            self.pids = [node.pid for node in self._nodes]
            yield

    def _environment(self) -> dict[str, str]:
        return program_environment(self._directory) | {"PYTHONPATH": str(self.tree)}

    def _start(self, stack: ExitStack, number: int, database: str) -> subprocess.Popen[bytes]:
        command = [self._python, "-m", self.module, "node", f"--name=n{number}"]
        command += [f"--journal={database}", f"--http=127.0.0.1:{self.ports[number]}"]
        command += ["--listen=127.0.0.1:0", "--operations=127.0.0.1:0", *self.options]
        place = {"cwd": self._directory, "env": self._environment()}
        with (self._directory / "nodes.log").open("ab") as log:
            node = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **place)
        stack.callback(kill_with_descendants, node)
        return node

    def require_standby(self) -> None:
        command = [sys.executable, "-m", "_actorkit_main", "journal", "require", "--standby", self.database]
        subprocess.check_output(command, cwd=self._directory, env=self._environment(), timeout=ANSWER_MAX_S)

    def wait_until_ready(self) -> None:
        self._wait_for(lambda: all(map(_is_ready, self.ports)))
        self._wait_for(self._has_settled)

    def _has_settled(self) -> bool:
        """Whether every node owns shards, every shard has an owner, and none is moving."""
        owners = self._postgres.run(self.database, _OWNERS)
        if len(owners) != len(self._nodes) or any(line.startswith("|") for line in owners):
            return False
        if len(owners) == 1:
            return True
        time.sleep(SETTLED_S)
        return owners == self._postgres.run(self.database, _OWNERS)

    def _wait_for(self, condition: Callable[[], bool]) -> None:
        until_s = time.monotonic() + ANSWER_MAX_S
        while not condition():
            if time.monotonic() > until_s or any(node.poll() is not None for node in self._nodes):
                log = (self._directory / "nodes.log").read_text(errors="replace")
                raise PeerFailed(f"{self.title} did not become ready: {log[-500:]}")
            time.sleep(0.1)

    def stop(self) -> None:
        for node in self._nodes:
            node.terminate()
        for node in self._nodes:
            node.wait(ANSWER_MAX_S)


def _is_ready(port: int) -> bool:
    with closing(HTTPConnection("127.0.0.1", port, timeout=5)) as connection:
        try:
            connection.request("GET", "/health/ready")
            return connection.getresponse().status == 200
        except OSError:
            return False
