"""Copies of a test server's files, and starts from them."""

import asyncio
import shutil
import subprocess

from tests.replication.kit import USER
from tests.replication.pair import sql
from tests.support.postgres import PostgresServer
from tests.support.waiting import until


async def take_snapshot(server: PostgresServer) -> None:
    """Copy the files of a running server, as of one instant."""
    await sql(server, "CHECKPOINT")
    with server.frozen():
        copy_files(server)


def copy_files(server: PostgresServer) -> None:
    shutil.rmtree(server.directory / "snapshot", ignore_errors=True)
    subprocess.run(["cp", "-a", "data", "snapshot"], check=True, user=USER, cwd=server.directory)
    (server.directory / "snapshot" / "postmaster.pid").unlink(missing_ok=True)


async def start_from_snapshot(server: PostgresServer) -> None:
    def replace() -> None:
        server.stop()
        shutil.rmtree(server.data)
        (server.directory / "snapshot").rename(server.data)
        server.start()

    await asyncio.to_thread(replace)


async def shut_down(server: PostgresServer) -> None:
    """Stop the server cleanly."""
    line = [server.programs / "pg_ctl", "-D", server.data, "--mode=fast", "--no-wait", "stop"]
    await asyncio.to_thread(subprocess.run, line, check=True, user=USER, cwd=server.directory, capture_output=True)
    await until(lambda: not (server.data / "postmaster.pid").exists())
    server.stop()
