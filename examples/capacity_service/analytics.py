"""Exports every past state of every pool to a SQL table, and to one Parquet file per day. Slots get a table and a file.

A projection applies each event to the table once. A day's file is written from the table, and rewritten when the table
has more rows. So the export can be stopped and repeated at any time.
"""

import asyncio
import glob
import os
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from datetime import date, datetime
from pathlib import Path
from typing import Any

import duckdb
import msgspec
import sqlalchemy as sa
from msgspec import UNSET

from actorkit.errors import Unavailable
from actorkit.projection import Cause, Projections, ProjectionStopped, Table, child_key, key, on
from examples.capacity_service.entity import Pool
from examples.capacity_service.events import (
    Confirmed,
    Expired,
    Held,
    PoolChanged,
    PoolClosed,
    PoolCreated,
    PoolCreatedWithSlots,
    PoolOpened,
    Released,
    Reserved,
    Resized,
)

Changed = PoolCreatedWithSlots | PoolChanged | PoolClosed | PoolOpened

_COLUMNS = {
    **dict.fromkeys(("pool", "command", "reservation", "region"), "VARCHAR"),
    **dict.fromkeys(("version", "quantity", "capacity", "reserved"), "BIGINT"),
    "time": "TIMESTAMPTZ",
}
_SLOT_COLUMNS = {"pool": "VARCHAR", "slot": "VARCHAR", "capacity": "BIGINT", "reserved": "BIGINT", "on_sale": "BOOLEAN"}


class PoolStates(Table, name="pool_state", entity=Pool, indexes=["day"]):
    """One row for each version of each pool, with its figures and the command that caused it."""

    pool: str = key()
    version: int = key(int)
    day: date = date.min
    time: datetime | None = None
    command: str = ""
    reservation: str | None = None
    """The reservation that the event concerns."""
    quantity: int = 0
    """The units that the event took, in all slots together. It is negative if the event freed units."""
    capacity: int = 0
    reserved: int = 0
    region: str | None = None

    @on(PoolCreated, PoolCreatedWithSlots, PoolChanged, PoolClosed, PoolOpened)
    def changed(self, event: PoolCreated | Changed, cause: Cause) -> None:
        if isinstance(event, PoolChanged) and event.reserved is not UNSET:
            self.reserved = event.reserved
        if event.capacity is not UNSET:
            self.capacity = event.capacity
        if event.region is not UNSET:
            self.region = _storable(event.region)
        self._caused(cause, None, 0)

    @on(Reserved, Held)
    def granted(self, event: Reserved | Held, cause: Cause) -> None:
        self._caused(cause, event.part, event.quantity * (len(event.slots) if event.slots else 1))

    @on(Released, Expired)
    def freed(self, event: Released | Expired, cause: Cause) -> None:
        self._caused(cause, event.part, -(event.quantity if event.units is UNSET else event.units))

    @on(Confirmed)
    def confirmed(self, event: Confirmed, cause: Cause) -> None:
        self._caused(cause, event.part, 0)

    @on(Resized)
    def resized(self, event: Resized, cause: Cause) -> None:
        self._caused(cause, event.part, event.difference if event.units is UNSET else event.units)

    def _caused(self, cause: Cause, reservation: str | None, quantity: int) -> None:
        self.reserved += quantity
        self.reservation, self.quantity = _storable(reservation), quantity
        self.day, self.time, self.command = cause.time.date(), cause.time, cause.by


def _slots_of(event: Any) -> Iterable[str]:
    return event.slots or ()


class SlotStates(Table, name="slot_state", entity=Pool):
    """One row for each slot, with its present figures. A slot that was taken out of the sale keeps its row."""

    pool: str = key()
    slot: str = child_key()
    capacity: int = 0
    reserved: int = 0
    on_sale: bool = False

    @on(PoolCreatedWithSlots, PoolChanged, PoolClosed, PoolOpened, each=_slots_of, child=lambda slot: slot)
    def changed(self, event: Changed, slot: str) -> None:
        assert event.slots is not UNSET
        capacity = event.slots[slot]
        self.on_sale = capacity is not None
        if capacity is not None:
            self.capacity = capacity

    @on(Reserved, Held, each=_slots_of, child=lambda slot: slot)
    def granted(self, event: Reserved | Held, slot: str) -> None:
        self.reserved += event.quantity

    @on(Released, Expired, each=_slots_of, child=lambda slot: slot)
    def freed(self, event: Released | Expired, slot: str) -> None:
        self.reserved -= event.quantity

    @on(Resized, each=lambda event: event.differences or (), child=lambda slot: slot)
    def resized(self, event: Resized, slot: str) -> None:
        assert event.differences is not UNSET
        self.reserved += event.differences[slot]


TABLES: list[type[Table]] = [PoolStates, SlotStates]


def _storable(text: str | None) -> str | None:
    """Replaces NUL, which a text column cannot hold."""
    return text and text.replace("\0", "\ufffd")


def _literal(path: Path) -> str:
    """DuckDB takes the path of a file that it reads for a glob pattern."""
    return glob.escape(str(path.absolute()))


async def export(projections: Projections, directory: Path) -> list[date]:
    """Write each missing or outdated file, such as ``day=2026-12-24/states.parquet``, and return their days.

    ``slots.parquet`` is written each time, if a pool has slots.
    """
    await asyncio.to_thread(directory.mkdir, mode=0o700, parents=True, exist_ok=True)
    states = projections.table(PoolStates)
    slots = projections.table(SlotStates)
    async with projections.engine.connect() as db:
        counted = await db.execute(sa.select(states.c.day, sa.func.count()).group_by(states.c.day))
        counts: dict[date, int] = {row.day: row[1] for row in counted}
        has_slots = await db.scalar(sa.select(slots.c.pool).limit(1)) is not None
    written: list[date] = []
    for day, count in sorted(counts.items()):
        file = directory / f"day={day}" / "states.parquet"
        if await asyncio.to_thread(_rows, file) != count:
            rows = sa.select(states).where(states.c.day == day).order_by(states.c.pool, states.c.version)
            await _export(projections, rows, _COLUMNS, file)
            written.append(day)
    if has_slots:
        rows = sa.select(slots).order_by(slots.c.pool, slots.c.slot)
        await _export(projections, rows, _SLOT_COLUMNS, directory / "slots.parquet")
    return written


async def _export(projections: Projections, rows: sa.Select[Any], columns: dict[str, str], file: Path) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    lines = file.with_suffix(".json")
    lines.touch(mode=0o600)
    with lines.open("wb") as opened:
        async with projections.engine.connect() as db:
            async for some in (await db.stream(rows)).mappings().partitions(10_000):
                opened.writelines(msgspec.json.encode(dict(row)) + b"\n" for row in some)
    await asyncio.to_thread(_write, lines, columns, file)


def _rows(file: Path) -> int:
    if not file.exists():
        return 0
    [(count,)] = duckdb.execute("SELECT num_rows FROM parquet_file_metadata(?)", [_literal(file)]).fetchall()
    return int(count)


def _write(lines: Path, columns: dict[str, str], file: Path) -> None:
    """Convert JSON lines to Parquet, and replace the file atomically."""
    unfinished = file.with_suffix(".unfinished")
    duckdb.read_json(
        _literal(lines), hive_partitioning=False, format="newline_delimited", columns=columns
    ).write_parquet(str(unfinished.absolute()))
    unfinished.chmod(0o600)
    os.replace(unfinished, file)
    lines.unlink()


async def run(
    journal: str, database: str, parquet: Path, every_s: float, once: bool, say: Callable[[str], None]
) -> None:
    """Update the tables and the files until SIGTERM or SIGINT, or only ``once``.

    Raises ``ProjectionStopped`` if events are missing at the end.
    """
    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    async with Projections(journal, database, TABLES) as projections:
        while not stopped.is_set():
            if once:
                for table in TABLES:
                    await projections.caught_up(table)
                    await projections.problem(table)  # Waits for the retries of dead letters.
                stopped.set()
            with suppress(Unavailable):  # A table is not complete. If that lasts, it is reported below.
                for day in await export(projections, parquet):
                    say(f"Wrote {parquet}/day={day}")
            with suppress(TimeoutError):
                async with asyncio.timeout(every_s):
                    await stopped.wait()
        for table in TABLES:
            if problem := await projections.problem(table, deadline_s=0):
                raise ProjectionStopped(f"The history is incomplete: {problem}.")
