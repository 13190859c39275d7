"""PgBouncer with its default settings in front of a test server, on a Unix socket."""

import os
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.postgres import PostgresServer
from tests.support.programs import required


def _listens(path: Path) -> bool:
    """The socket's file exists a moment before it accepts connections."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


@contextmanager
def running_pgbouncer(server: PostgresServer, mode: str) -> Iterator[str]:
    """Yields the URL of the server's database through the pooler."""
    program = required("pgbouncer")
    user = "nobody" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory(prefix="actorkit-pgbouncer-") as name:
        directory = Path(name)
        if user:
            shutil.chown(directory, user)
        (directory / "ini").write_text(
            f"[databases]\npostgres = host={server.directory} user=postgres\n"
            f"[pgbouncer]\nunix_socket_dir = {directory}\nlisten_port = 5432\nauth_type = any\npool_mode = {mode}\n"
        )
        process = subprocess.Popen([program, "ini"], cwd=directory, user=user, stderr=subprocess.DEVNULL)
        try:
            until_s = time.monotonic() + 30
            while not _listens(directory / ".s.PGSQL.5432"):
                assert process.poll() is None, "PgBouncer has exited"
                assert time.monotonic() < until_s, "PgBouncer does not listen"
                time.sleep(0.01)
            yield f"postgresql:///postgres?host={directory}&user=postgres"
        finally:
            process.kill()
            process.wait()
