"""The processes of ``sale``: nodes of the capacity service, and a proxy that makes the database distant."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from bench.processes import free_port

LEAVE_DELAY_S = 1.0
"""The time that the balancer has to notice that a node leaves."""
_SOCKET = ".s.PGSQL.5432"


class Node:
    """A node that keeps its name, its port and its log file across restarts."""

    def __init__(self, name: str, logs: Path) -> None:
        self.name = name
        self.port = free_port()
        self.log = logs / f"{name}.log"
        self.log.write_bytes(b"")
        self._process: asyncio.subprocess.Process | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    async def start(self, journal: str, program: str) -> None:
        """Start the module ``program``, without waiting until it is ready."""
        command = [sys.executable, "-m", program, "demo", "node", "--name", self.name, "--journal", journal]
        command += ["--http", f"127.0.0.1:{self.port}", "--operations", "127.0.0.1:0"]
        command += ["--leave-delay-s", str(LEAVE_DELAY_S)]
        # Without lock files, the others notice a crash only when its lease expires, as on separate machines.
        environment = {**os.environ, "ACTORKIT_LOCK_DIRECTORY": ""}
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=log, stderr=log)

    async def stop(self) -> int:
        """Send SIGTERM, and return the exit status."""
        assert self._process is not None
        with suppress(ProcessLookupError):
            self._process.terminate()
        return await self._process.wait()

    async def kill(self) -> None:
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()


@asynccontextmanager
async def distant(server: Path, round_trip_s: float) -> AsyncIterator[Path]:
    """Yield a socket directory that leads to the one of ``server``. It adds latency, and does not limit bandwidth."""
    loop = asyncio.get_running_loop()

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(1024)

        async def receive() -> None:
            with suppress(ConnectionError):
                while data := await reader.read(1 << 18):
                    await chunks.put((loop.time() + round_trip_s / 2, data))
            await chunks.put((0.0, b""))

        receiving = asyncio.create_task(receive())
        try:
            while True:
                due_s, data = await chunks.get()
                await asyncio.sleep(due_s - loop.time())
                if not data or writer.is_closing():
                    return
                writer.write(data)
                with suppress(ConnectionError):
                    await writer.drain()
        finally:
            receiving.cancel()
            writer.close()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_unix_connection(server / _SOCKET)
        await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer))

    directory = server / "distant"
    directory.mkdir(exist_ok=True)
    proxy = await asyncio.start_unix_server(connected, directory / _SOCKET)
    try:
        yield directory
    finally:
        proxy.close()
