"""A PostgreSQL server for tests: nothing has to be installed for it but the development packages, nor to be running.

It syncs what it commits, as in production, and is reached by a Unix socket, so that it needs no free port. When
whoever has started it ends, by whatever signal, the server ends, too, and its files go.
"""

from __future__ import annotations

import os
import pwd
import shutil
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

from tests.support.programs import directory_of

__all__ = ["PostgresServer", "programs_for", "running_server"]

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
"""Becomes the server, and leaves somebody behind who ends it by a word from the pipe; or by its end, since nobody is
there any more, and then removes its files, too. Without a last checkpoint: that takes long, and the log has it all."""


class PostgresServer:
    """One server with one database. Each test takes a schema of its own."""

    def __init__(self, directory: Path, *, copy_of: PostgresServer | None = None) -> None:
        """Makes the data in the empty ``directory``: new ones, or a standby with those of a server that is stopped."""
        self.directory = directory
        self.options = {"listen_addresses": ""}
        """What the next start says beside what is the same for all tests."""
        self.entered: tuple[str, ...] = ()
        """What runs it elsewhere, before its own command, as root."""
        self._schemas = count()
        self._process: subprocess.Popen[bytes] | None = None
        # The server refuses to run as root.
        self._user = "nobody" if os.geteuid() == 0 else None
        self.programs = programs_for(directory, self._user)
        if self._user is not None:
            os.chown(directory, pwd.getpwnam(self._user).pw_uid, -1)
        if copy_of is not None:
            subprocess.run(["cp", "-R", copy_of.data, self.data], check=True, user=self._user, cwd=directory)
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

    def new_schema(self) -> str:
        """A name that no other test has."""
        return f"test_{next(self._schemas)}"

    def make_database(self, name: str) -> None:
        """One more, for what has no schema of its own."""
        psql = [self.programs / "psql", "-q", "-h", self.directory, "-U", "postgres", "-c", f'CREATE DATABASE "{name}"']
        subprocess.run(psql, check=True)

    def start(self) -> None:
        """Starts the server, also after ``kill``, and returns when it answers."""
        options = {
            **self.options,
            "unix_socket_directories": str(self.directory),
            "max_connections": "200",
            "shared_buffers": "64MB",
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
                raise TimeoutError(f"PostgreSQL does not start:\n{(self.directory / 'log').read_text()[-2000:]}")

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
        psutil.wait_procs(children, timeout=_START_S)
        self.stop()

    def stop(self) -> None:
        """Ends the server at once, if it is running, and all its connections."""
        process, self._process = self._process, None
        if process is not None:
            assert process.stdin is not None
            process.stdin.write(b"stop\n")
            process.stdin.close()
            process.wait(_START_S)


def programs_for(directory: Path, user: str | None) -> Path:
    """The directory of the server's programs, which are installed once more where the user cannot reach them."""
    installed = directory_of("postgresql")
    if not installed.exists():
        on_path = shutil.which("postgres")
        assert on_path is not None, "PostgreSQL is not installed: see tests/support/programs.py, or put one on the PATH"
        return Path(on_path).resolve().parent
    try:
        command = [installed / "bin" / "postgres", "--version"]
        subprocess.run(command, user=user, cwd="/", check=True, stdout=subprocess.DEVNULL)
    except (PermissionError, subprocess.CalledProcessError):
        # The project lies where only root may look. A copy does not do: the programs know the path of their own files.
        installed = directory / "postgresql"
        directory.chmod(0o755)
        subprocess.run([sys.executable, "-m", "tests.support.programs", "postgresql", installed], check=True)
    return installed / "bin"


@contextmanager
def running_server() -> Iterator[PostgresServer]:
    """A server that is running, and its files until then."""
    # Not where pytest keeps its files: as root, nobody else may look there.
    with tempfile.TemporaryDirectory(prefix="actorkit-postgres-", ignore_cleanup_errors=True) as directory:
        server = PostgresServer(Path(directory))
        try:
            server.start()
            yield server
        finally:
            server.stop()
