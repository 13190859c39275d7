"""The processes of ``sale``: nodes of the capacity service, and a proxy that makes the database distant."""

import asyncio
import os
import resource
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from bench.http.sale_pools import HOT, Ledger
from bench.processes import Process, free_port

ROOT = Path(__file__).parents[2]
RELEASE = "_actorkit_main"
NEXT_RELEASE = "bench.http.sale_next_release"
WITHOUT_VIEWS = "bench.http.sale_without_views"
LEAVE_DELAY_S = 1.0
"""The time that the balancer has to notice that a node leaves."""
_SOCKET = ".s.PGSQL.5432"


class Node:
    """A node that keeps its name, its port and its log file across restarts."""

    def __init__(self, name: str, logs: Path, checkout: Path = ROOT) -> None:
        self.name = name
        self._checkout = checkout
        self.port = free_port()
        self.log = logs / f"{name}.log"
        self.log.write_bytes(b"")
        self._process: asyncio.subprocess.Process | None = None

    @property
    def is_running(self) -> bool:
        return self._process is not None and self._process.returncode is None

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    async def start(self, journal: str, program: str) -> None:
        """Start the module ``program``, without waiting until it is ready."""
        command = [sys.executable, "-m", program, "demo", "node", "--name", self.name, "--journal", journal]
        command += ["--http", f"127.0.0.1:{self.port}", "--operations", "127.0.0.1:0"]
        command += ["--leave-delay-s", str(LEAVE_DELAY_S)]
        # Without lock files, the others notice a crash only when its lease expires, as on separate machines.
        environment = {**os.environ, "ACTORKIT_LOCK_DIRECTORY": "", "PYTHONPATH": str(self._checkout)}
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                *command, cwd=self._checkout, env=environment, stdout=log, stderr=log
            )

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


def prepare_for_nodes(logs: Path) -> None:
    """Set the limit of open files and the environment, which the nodes inherit."""
    # Each request in flight has a connection.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 65_536 if hard < 0 else min(hard, 65_536)), hard))
    # An installed node starts from bytecode. Compiling at each start would add seconds to both sides of the cold start.
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):
        os.environ["PYTHONPYCACHEPREFIX"] = str(logs.resolve() / "bytecode")


async def create_pools(journal: str, ledger: Ledger, hot_reservations: int) -> None:
    """Create them in one process, which takes a fraction of the time that three nodes and HTTP take."""
    process = await Process.start(WITHOUT_VIEWS, journal)
    try:
        await process.tell("create", ids=list(ledger.reserved))
        await process.tell("reserve", id=HOT, times=hot_reservations)
        await process.tell("stop")
    finally:
        await process.kill()
    ledger.reserved[HOT] += hot_reservations
    ledger.versions[HOT] += hot_reservations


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
