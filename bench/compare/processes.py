"""The processes of a measurement: PostgreSQL and the peers' programs, all on loopback."""

import json
import os
import select
import socket
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil

from bench.compare.environments import ROOT
from tests.support.postgres import PostgresServer

ANSWER_MAX_S = 120.0
SHARED_BUFFERS = "2GB"
"""For every system. It holds the key indexes of 15 million keys (``bench.postgres.keys``)."""
POSTGRES_SETTINGS = (
    "server_version",
    "fsync",
    "synchronous_commit",
    "wal_sync_method",
    "shared_buffers",
    "checkpoint_timeout",
)


class PeerFailed(Exception):
    """A program crashed, hung or gave a wrong answer."""


def reserved_port() -> int:
    """A port for a program that binds it later, with ``SO_REUSEADDR`` as servers do.

    A closed connection leaves the port in TIME_WAIT. For a minute, Linux then gives it to nobody who asks for any port.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()
        return server.getsockname()[1]


def kill_with_descendants(process: subprocess.Popen[bytes]) -> None:
    family = []
    if process.poll() is None:
        with suppress(psutil.NoSuchProcess):
            family = psutil.Process(process.pid).children(recursive=True)
    process.kill()
    for member in family:
        with suppress(psutil.NoSuchProcess):
            member.kill()
    process.wait()


def family_cpu_s(pid: int) -> float:
    """The CPU time of a process and its descendants so far, including those that have exited."""
    parent, total_s = psutil.Process(pid), 0.0
    for member in (parent, *parent.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total_s += sum(member.cpu_times()[:4])
    return total_s


def server_cpu_s(server: PostgresServer) -> float:
    return family_cpu_s(int((server.data / "postmaster.pid").read_text().split()[0]))


def cpu_s_by_pid(pids: Iterable[int]) -> dict[int, float]:
    """The CPU time of each of these processes that still exists."""
    times_s = {}
    for pid in pids:
        with suppress(psutil.NoSuchProcess):
            times_s[pid] = sum(psutil.Process(pid).cpu_times()[:2])
    return times_s


def program_environment(directory: Path) -> dict[str, str]:
    """Has no variables of this shell, which could point a peer at a real server or change its settings."""
    return {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "TMPDIR": str(directory)}


@contextmanager
def scratch(data: Path) -> Iterator[Path]:
    """A temporary directory in ``data``, for databases and logs."""
    with tempfile.TemporaryDirectory(prefix="compare-", dir=data, ignore_cleanup_errors=True) as name:
        Path(name).chmod(0o755)  # Under root, PostgreSQL runs as another user.
        yield Path(name)


class Postgres:
    """A new PostgreSQL server, which syncs every commit. Each program gets a database of its own."""

    def __init__(self, directory: Path, **options: str) -> None:
        directory.mkdir()
        self.port = reserved_port()
        os.environ["PGPORT"] = str(self.port)  # For the server, pg_isready and psql.
        self.server = PostgresServer(directory)
        self.server.options |= {"listen_addresses": "127.0.0.1"}
        self.server.options |= {"shared_buffers": SHARED_BUFFERS, **options}

    def __enter__(self) -> Postgres:
        self.server.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.server.stop()

    def new_database(self) -> str:
        name = self.server.new_schema()
        self.server.make_database(name)
        return f"postgresql://postgres@127.0.0.1:{self.port}/{name}"

    def cpu_s(self) -> float:
        """The CPU time of all the server's processes so far, including those that have exited."""
        return server_cpu_s(self.server)

    def pids_outside(self, database: str) -> list[int]:
        """The server's processes that work for other databases."""
        return list(
            map(int, self.run(database, "SELECT pid FROM pg_stat_activity WHERE datname <> current_database()"))
        )

    def run(self, database: str, *statements: str) -> list[str]:
        """Runs SQL, and returns the lines of its output."""
        psql = [self.server.programs / "psql", "-XAtq", "-vON_ERROR_STOP=1", database]
        return subprocess.check_output([*psql, *(f"-c{each}" for each in statements)], text=True).splitlines()

    def settle(self) -> None:
        """Does the background work that earlier loads have left, so that the next load does not pay for it."""
        vacuum = [self.server.programs / "vacuumdb", "--all", "--analyze", "--quiet"]
        subprocess.run([*vacuum, f"--maintenance-db={self.server.url}"], check=True)
        self.run(self.server.url, "CHECKPOINT")

    def settings(self) -> dict[str, str]:
        values = self.run(self.server.url, *(f"SHOW {name}" for name in POSTGRES_SETTINGS))
        return dict(zip(POSTGRES_SETTINGS, values, strict=True))


class RunningProgram:
    """A peer's program and its control channel, which ``programs/harness.py`` describes."""

    def __init__(self, command: Sequence[str | Path], database: str, directory: Path) -> None:
        self.port = reserved_port()
        self._command = [*command, str(self.port), database]
        self._directory = directory
        self._log = directory / f"{self.port}.log"
        self._description: dict[str, Any] | None = None

    def __enter__(self) -> RunningProgram:
        self._start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop()

    @property
    def pid(self) -> int:
        return self._process.pid

    def _start(self) -> None:
        environment = program_environment(self._directory)
        pipe = subprocess.PIPE
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command, cwd=self._directory, env=environment, stdin=pipe, stdout=pipe, stderr=log
            )
        self._description = None

    def _stop(self) -> None:
        kill_with_descendants(self._process)
        with suppress(BrokenPipeError):
            self._process.stdin.close()
        self._process.stdout.close()

    def restart(self) -> None:
        """Kills the program with SIGKILL and starts it again at once, as a supervisor would."""
        self._stop()
        self._start()

    def description(self) -> dict[str, Any]:
        """Waits until the program serves, and returns its versions and settings."""
        if self._description is None:
            self._description = self._answer()
        return self._description

    def ask(self, *words: object) -> Any:
        self.description()
        with suppress(BrokenPipeError):
            self._process.stdin.write(" ".join(map(str, words)).encode() + b"\n")
            self._process.stdin.flush()
        return self._answer()

    def _answer(self) -> Any:
        answers = self._process.stdout
        ready = select.select([answers], [], [], ANSWER_MAX_S)[0]
        if ready and (line := answers.readline()):
            return json.loads(line)
        log = self._log.read_text(errors="replace").strip()
        print(log[-3000:], flush=True)
        what = "exited" if ready else f"did not answer within {ANSWER_MAX_S:.0f} s"
        raise PeerFailed(f"the program {what}: {log.rpartition(chr(10))[2]}")
