"""The way from a standby to its primary: loopback, or a proxy that delays it as a second zone would."""

import asyncio
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

import asyncpg

from bench.compare.processes import RunningProgram, family_cpu_s

PINGS = 100


class Way:
    """Without a proxy, the way is direct."""

    def __init__(self, proxy: RunningProgram | None = None) -> None:
        self._proxy = proxy

    def url(self, database: str) -> str:
        if self._proxy is None:
            return database
        return urlsplit(database)._replace(netloc=f"postgres@127.0.0.1:{self._proxy.port}").geturl()

    def cpu_s(self) -> float:
        return 0.0 if self._proxy is None else family_cpu_s(self._proxy.pid)

    def round_trip_ms(self, database: str, query: str) -> float:
        """The median time of a query."""
        return round(median(asyncio.run(_ping(self.url(database), query))) * 1e3, 2)


async def _ping(database: str, query: str) -> list[float]:
    connection = await asyncpg.connect(database)
    times_s = []
    try:
        for _ in range(PINGS):
            begin_s = time.perf_counter()
            await connection.execute(query)
            times_s.append(time.perf_counter() - begin_s)
    finally:
        await connection.close()
    return times_s


@contextmanager
def way_to(port: int, delay_ms: float, directory: Path) -> Iterator[Way]:
    """The way to the server on this port of the loopback interface."""
    if not delay_ms:
        yield Way()
        return
    command = [sys.executable, "-m", "bench.compare.programs.delay_proxy", str(delay_ms / 1000)]
    with RunningProgram(command, str(port), directory) as proxy:
        proxy.description()
        yield Way(proxy)
