"""A PostgreSQL server for tests, from the programs that ``tests.support.programs`` installs.

The server syncs its commits, as in production, and listens on a Unix socket, so it needs no free port. When the process
that started it exits, even by a signal, a running server stops and its files are removed.
"""

import os
import pwd
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import IO

import psutil

from tests.support.programs import directory_of, required
from tests.support.waiting import block_until

__all__ = ["PostgresServer", "programs_for", "running_server", "template_server"]

_START_S = 60.0
_WATCH = """
    exec 3<&0
    ( {
        read -r stopped <&3
        kill -QUIT $$
        while [ -z "$stopped" ] && kill -0 $$; do sleep 0.1; done
        [ -n "$stopped" ] || rm -rf "$PWD"
    } 2>/dev/null & )
    exec 3<&- "$@" </dev/null
"""
"""Runs the server beside a watcher, which stops it when a line arrives on the pipe. If the pipe closes instead, the
parent has died, and the watcher also removes the files. The stop skips the last checkpoint, which would take long."""


class PostgresServer:
    """One server with one database. Each test takes a schema of its own."""

    def __init__(
        self, directory: Path, *, copy_of: PostgresServer | None = None, is_empty: bool = False, version: int = 0
    ) -> None:
        """Create a database cluster in the empty ``directory``, or a standby of the stopped server ``copy_of``.

        With ``is_empty``, the caller fills ``data`` before the start. A major ``version`` is installed into the
        directory.
        """
        self.directory = directory
        self.options = {"listen_addresses": ""}
        """Settings for the next start, in addition to those that all tests share."""
        self.entered: tuple[str, ...] = ()
        """A prefix for the server's command, run as root, that enters another namespace."""
        self._schemas = count()
        self._process: subprocess.Popen[bytes] | None = None
        # The server refuses to run as root.
        self._user = "nobody" if os.geteuid() == 0 else None
        self.programs = _installed_in(directory, version) if version else programs_for(directory, self._user)
        if self._user is not None:
            os.chown(directory, pwd.getpwnam(self._user).pw_uid, -1)
        if is_empty:
            return
        if copy_of is not None:
            self.copy_files(copy_of)
            subprocess.run(["touch", self.data / "standby.signal"], check=True, user=self._user, cwd=directory)
            return
        initdb = [self.programs / "initdb", "-D", self.data, "-U", "postgres", "-A", "trust", "-E", "UTF8"]
        subprocess.run(
            [*initdb, "--no-locale", "--no-sync"],
            check=True,
            user=self._user,
            cwd=directory,
            stdout=subprocess.DEVNULL,
        )

    @property
    def data(self) -> Path:
        return self.directory / "data"

    @property
    def url(self) -> str:
        """The database, without a schema."""
        return f"postgresql:///postgres?host={self.directory}&user=postgres"

    def copy_files(self, stopped: PostgresServer) -> None:
        subprocess.run(["cp", "-R", stopped.data, self.data], check=True, user=self._user, cwd=self.directory)

    def new_schema(self) -> str:
        """A name that no other test has."""
        return f"test_{next(self._schemas)}"

    def make_database(self, name: str) -> None:
        """Create another database, for tables that cannot be kept apart by schema."""
        psql = [self.programs / "psql", "-q", "-h", self.directory, "-U", "postgres", "-c", f'CREATE DATABASE "{name}"']
        subprocess.run(psql, check=True)

    def start(self) -> None:
        """Starts the server, also after ``kill``, and returns when it answers."""
        options = {
            "max_connections": "200",
            "shared_buffers": "64MB",
            **self.options,
            "unix_socket_directories": str(self.directory),
            "max_wal_size": "2GB",
        }
        if sys.platform == "linux":
            # After a kill, one sync of the disk instead of one for each of a thousand files.
            options["recovery_init_sync_method"] = "syncfs"
        command = [str(self.programs / "postgres"), "-D", str(self.data)]
        command += [f"--{name}={value}" for name, value in options.items()]
        until_s = time.monotonic() + _START_S
        while True:
            with (self.directory / "log").open("ab") as log:
                self._process = self._run(command, log)
            while self._process.poll() is None and time.monotonic() < until_s:
                if self._answers():
                    return
                time.sleep(0.02)
            # After a kill, what is left of the former server may still hold the memory that they share.
            if time.monotonic() >= until_s:
                raise TimeoutError(f"PostgreSQL does not start:\n{self._end_of_log()}")

    def _end_of_log(self) -> str:
        """The last lines, without those about rejected connections, which would hide what the server is doing."""
        lines = (self.directory / "log").read_text(errors="replace").splitlines()
        rejections = ("FATAL:  the database system is", "DETAIL:  Consistent recovery state")
        kept = [line for line in lines if not any(text in line for text in rejections)]
        return "\n".join(kept[-20:])

    def _run(self, command: list[str], log: IO[bytes]) -> subprocess.Popen[bytes]:
        entered: tuple[str, ...] = ()
        if self.entered:
            entered = (*self.entered, f"--setuid={pwd.getpwnam(self._user or 'root').pw_uid}")
        return subprocess.Popen(
            [*entered, "/bin/sh", "-c", _WATCH, "sh", *command],
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            user=None if entered else self._user,
            cwd=self.directory,
            start_new_session=True,
        )

    def _answers(self) -> bool:
        ready = [self.programs / "pg_isready", "-q", "-h", self.directory]
        return subprocess.run(ready, check=False).returncode == 0

    def kill(self) -> None:
        """Kills all of the server's processes with SIGKILL."""
        assert self._process is not None
        # Those of connections would else go on for a moment, and store what they are asked to.
        children = psutil.Process(self._process.pid).children()
        self._process.kill()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        block_until(lambda: all(map(_has_ended, children)), within_s=_START_S)
        self.stop()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspends all of the server's processes during the block. Connections stay open and get no answer."""
        assert self._process is not None
        parent = psutil.Process(self._process.pid)
        parent.suspend()
        block_until(lambda: parent.status() == psutil.STATUS_STOPPED)  # or it could still start a child
        children = parent.children()
        try:
            for child in children:
                with suppress(psutil.NoSuchProcess):
                    child.suspend()
            yield
        finally:
            for process in (*children, parent):
                with suppress(psutil.NoSuchProcess):
                    process.resume()

    def stop(self) -> None:
        """Ends the server at once, if it is running, and all its connections."""
        process, self._process = self._process, None
        if process is not None:
            assert process.stdin is not None
            process.stdin.write(b"stop\n")
            process.stdin.close()
            process.wait(_START_S)


def _has_ended(process: psutil.Process) -> bool:
    """A zombie counts, because it holds no files or memory, and a container's init can take seconds to reap it."""
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def programs_for(directory: Path, user: str | None) -> Path:
    """The directory of the server's programs, which are installed once more where the user cannot reach them."""
    installed = directory_of("postgresql")
    if not installed.exists():
        return Path(required("postgres")).resolve().parent
    try:
        command = [installed / "bin" / "postgres", "--version"]
        subprocess.run(command, user=user, cwd="/", check=True, stdout=subprocess.DEVNULL)
    except PermissionError, subprocess.CalledProcessError:
        # The project lies where only root may look. A copy does not do: the programs know the path of their own files.
        return _installed_in(directory)
    return installed / "bin"


def _installed_in(directory: Path, version: int = 0) -> Path:
    installed = directory / "postgresql"
    directory.chmod(0o755)
    wanted = [f"{version}.*"] if version else []
    subprocess.run([sys.executable, "-m", "tests.support.programs", "postgresql", installed, *wanted], check=True)
    return installed / "bin"


def _new_directory() -> tempfile.TemporaryDirectory[str]:
    # Not where pytest keeps its files: as root, nobody else may look there.
    return tempfile.TemporaryDirectory(prefix="actorkit-postgres-", ignore_cleanup_errors=True)


@contextmanager
def template_server() -> Iterator[PostgresServer]:
    """Create a server that is never started. Copying its files saves each further server an ``initdb``."""
    with _new_directory() as directory:
        yield PostgresServer(Path(directory))


@contextmanager
def running_server(version: int = 0, *, template: PostgresServer | None = None) -> Iterator[PostgresServer]:
    """Start a new server, and remove it and its files afterwards.

    The copies of a ``template`` have one system identifier, so a test must not use two of them together.
    """
    with _new_directory() as directory:
        server = PostgresServer(Path(directory), version=version, is_empty=template is not None)
        if template is not None:
            server.copy_files(template)
        try:
            server.start()
            yield server
        finally:
            server.stop()
