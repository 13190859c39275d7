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


async def take_base_backup(server: PostgresServer) -> None:
    line = [server.programs / "pg_basebackup", "-d", server.url, "-D", "snapshot", "--checkpoint=fast", "--no-sync"]
    await asyncio.to_thread(subprocess.run, line, check=True, user=USER, cwd=server.directory)


async def recover_to(server: PostgresServer, restore_point: str) -> None:
    """Replace the server by a point-in-time recovery of its base backup. Its own WAL serves as the archive."""
    server.stop()
    shutil.rmtree(archive := server.directory / "archive", ignore_errors=True)
    (server.data / "pg_wal").rename(archive)
    line = ["touch", "snapshot/recovery.signal"]
    await asyncio.to_thread(subprocess.run, line, check=True, user=USER, cwd=server.directory)
    options = server.options
    server.options = options | {
        "restore_command": f"cp {archive}/%f %p",
        "recovery_target_name": restore_point,
        "recovery_target_action": "promote",
    }
    await start_from_snapshot(server)
    server.options = options
    await until(lambda: sql(server, "SELECT NOT pg_is_in_recovery()"))


async def shut_down(server: PostgresServer) -> None:
    """Stop the server cleanly."""
    line = [server.programs / "pg_ctl", "-D", server.data, "--mode=fast", "--no-wait", "stop"]
    await asyncio.to_thread(subprocess.run, line, check=True, user=USER, cwd=server.directory, capture_output=True)
    await until(lambda: not (server.data / "postmaster.pid").exists())
    server.stop()
