"""What ``keep`` costs and saves: the CPU time of a command, the size of the database, and a sweep without work.

Run ``python -m bench.storage.keep sqlite`` or ``postgresql``. The clock skips, so ten days take some minutes.
"""

import asyncio
import sqlite3
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from datetime import timedelta
from itertools import batched
from pathlib import Path
from typing import Any
from uuid import uuid4

import asyncpg
import click
import psutil

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, logs
from actorkit.clock import SystemClock
from actorkit.sharding.retention.old_events import EventSweeper, StateWriter
from bench.measure import scratch
from bench.postgres.workloads import server_cpu_s
from tests.support.postgres import PostgresServer, running_server

HOURS = 26
"""One period: ``keep`` of a day lasts as long as the default key window."""


class Reported(Event):
    free: int


class Readings(State):
    free: int = 0

    @applies(Reported)
    def reported(self, event: Reported) -> None:
        self.free = event.free


class WithAll(PersistentActor[Readings, Reported]):
    @command
    def report(self, free: int) -> None:
        self.emit(Reported(free))


class WithKeep(PersistentActor[Readings, Reported], keep=timedelta(days=1)):
    @command
    def report(self, free: int) -> None:
        self.emit(Reported(free))


class SkippingClock(SystemClock):
    skipped_us = 0

    def wall_us(self) -> int:
        return super().wall_us() + self.skipped_us


class Fleet:
    """One node with its own journal, and devices of one class."""

    def __init__(self, system: ActorSystem, clock: SkippingClock, server: PostgresServer | None, place: str) -> None:
        self._system = system
        self._clock = clock
        self._server = server
        self._place = place

    def _cpu_s(self) -> float:
        # The node's writer may be a process of its own.
        children = sum(sum(each.cpu_times()[:2]) for each in psutil.Process().children() if self._server is None)
        return time.process_time() + children + (server_cpu_s(self._server) if self._server else 0)

    async def hour(self, cls: Any, devices: int, beats: int, burst: int = 1) -> float:
        """Let an hour pass, with the sweep that a node makes in it. Return the CPU time."""
        began_s = self._cpu_s()
        references = [self._system.get(cls, f"dock-{number}") for number in range(devices)]
        for some in batched(references * beats, devices * burst, strict=False):
            await asyncio.gather(*(each.report(7) for each in some))
        self._clock.skipped_us += 3_600_000_000
        await self._sweep()
        return self._cpu_s() - began_s

    async def _sweep(self) -> None:
        """Leave out the search for leftovers, which every entity type has, each six hours."""
        for sweeper in self._system.retention._sweepers:
            if isinstance(sweeper, StateWriter | EventSweeper):
                await sweeper.sweep()

    async def idle_sweep_s(self) -> float:
        times_s: list[float] = []
        for _ in range(21):
            began_s = time.perf_counter()
            await self._sweep()
            times_s.append(time.perf_counter() - began_s)
        return statistics.median(times_s)

    async def size_bytes(self) -> int:
        if self._server is None:
            with closing(sqlite3.connect(self._place)) as file:
                return int(
                    file.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchone()[0]
                )
        db = await asyncpg.connect(self._server.url)
        try:
            tables = "SELECT format('%I.%I', schemaname, tablename) FROM pg_tables WHERE schemaname = $1"
            names = [row[0] for row in await db.fetch(tables, self._place)]
            # Autovacuum would come by many times in a day.
            await db.execute(f"VACUUM {', '.join(names)}")
            return int(
                await db.fetchval("SELECT sum(pg_total_relation_size(each)) FROM unnest($1::text[]) each", names)
            )
        finally:
            await db.close()


@asynccontextmanager
async def fleet(cls: Any, server: PostgresServer | None, directory: Path) -> AsyncIterator[Fleet]:
    place = str(directory / f"{uuid4()}.db")
    url = f"sqlite:///{place}"
    if server is not None:
        place = server.new_schema()
        url = f"{server.url}&schema={place}"
    clock = SkippingClock()
    async with ActorSystem(url, entities=[cls], clock=clock) as system:
        await system.served()
        yield Fleet(system, clock, server, place)


async def measure(
    server: PostgresServer | None, directory: Path, devices: int, beats: int, burst: int, periods: int
) -> None:
    async with fleet(WithKeep, server, directory) as kept, fleet(WithAll, server, directory) as whole:
        empty_bytes = await whole.size_bytes()
        sizes: list[int] = []
        ratios: list[float] = []
        for _ in range(periods):
            kept_s = 0.0
            whole_s = 0.0
            for hour in range(HOURS):
                kept_s += await kept.hour(WithKeep, devices, beats, burst)
                whole_s += await whole.hour(WithAll, devices, beats, burst)
                if hour % 4 == 0:
                    await kept.size_bytes()
            sizes.append(await kept.size_bytes())
            ratios.append(kept_s / whole_s)
        each_bytes = (await whole.size_bytes() - empty_bytes) / (periods * HOURS * beats * devices)
    click.echo(f"CPU with keep / without, from the third period on: {statistics.median(ratios[2:]):.2f} (at most 1.25)")
    click.echo(f"database after {periods} periods / after two: {sizes[-1] / sizes[1]:.2f} (at most 1.2)")
    click.echo(f"bytes after each period, beyond those of an empty database: {[each - empty_bytes for each in sizes]}")
    click.echo(f"bytes without keep: {each_bytes:.0f} for each heartbeat")
    click.echo(f"bytes with keep: {(sizes[-1] - empty_bytes) / (24 * beats * devices):.0f} for each heartbeat of a day")
    for count in (devices, 10 * devices):
        async with fleet(WithKeep, server, directory) as idle:
            for hour in range(2 * HOURS):
                await idle.hour(WithKeep, count, int(hour == 0))
            click.echo(f"a sweep with nothing to remove, {count} entities: {await idle.idle_sweep_s() * 1e3:.2f} ms")


@click.command()
@click.argument("engine", type=click.Choice(["sqlite", "postgresql"]))
@click.option("--devices", default=10, show_default=True)
@click.option("--beats", default=120, show_default=True, help="The heartbeats of each device in an hour.")
@click.option("--periods", default=10, type=click.IntRange(3), show_default=True)
@click.option("--burst", default=1, show_default=True, help="The commands of each device that are in flight.")
def main(engine: str, devices: int, beats: int, burst: int, periods: int) -> None:
    logs.configure(level="ERROR")
    with ExitStack() as stack:
        directory = stack.enter_context(scratch())
        server = stack.enter_context(running_server()) if engine == "postgresql" else None
        asyncio.run(measure(server, directory, devices, beats, burst, periods))


if __name__ == "__main__":
    main()
