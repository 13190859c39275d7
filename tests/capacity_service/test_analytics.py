"""The history of the capacity service in a table and in Parquet: each event once, whatever dies."""

import asyncio
import gzip
import random
import sys
from collections import Counter, defaultdict
from datetime import date, datetime
from pathlib import Path
from typing import Any, NamedTuple

import duckdb
import pytest
import sqlalchemy as sa

from actorkit import ActorSystem
from actorkit.projection import Projections
from docs._plots import answers, draw
from examples.capacity_service.analytics import TABLES, PoolStates, SlotStates, export
from examples.capacity_service.changes import change_reservation
from examples.capacity_service.domain import InsufficientCapacity, PoolChange
from examples.capacity_service.entity import Pool
from examples.capacity_service.replay.bookings import (
    CapacityRule,
    Command,
    capacities_of,
    command_stream,
    parse_bookings,
)
from examples.capacity_service.replay.command import BOOKINGS_FILE
from tests.support.postgres import PostgresServer

pytestmark = pytest.mark.slow

CAPACITY = 12


class Sold(NamedTuple):
    """The reserved units in each slot of each pool, and the number of grants and of releases."""

    reserved: dict[str, dict[str, int]]
    writes: Counter[str]


async def book(system: ActorSystem) -> Sold:
    """Send the first bookings, each hotel's in their order, and count what is granted."""
    with gzip.open(BOOKINGS_FILE, "rt") as lines:
        stream = command_stream(parse_bookings(lines), branches=5, limit=2_000)
    capacities = capacities_of(stream, CapacityRule(None, CAPACITY))
    sold = Sold({pool: dict.fromkeys(slots, 0) for pool, slots in capacities.items()}, Counter())

    def count(command: Command, units: int) -> None:
        sold.writes[command.op] += 1
        for night in command.nights:
            sold.reserved[command.hotel][night] += units

    async def send(pool: str) -> None:
        entity = system.get(Pool, pool)
        await entity.change(PoolChange(slots=dict(capacities[pool])))
        granted: set[str] = set()
        for command in (each for each in stream if each.hotel == pool):
            booking = f"b{command.booking}"
            if command.op == "release":
                if booking in granted:
                    await entity.release(booking, None)
                    count(command, -1)
            elif all(sold.reserved[pool][night] < CAPACITY for night in command.nights):
                await entity.reserve(1, booking, command.nights)
                granted.add(booking)
                count(command, 1)
            else:
                with pytest.raises(InsufficientCapacity):
                    await entity.reserve(1, booking, command.nights)

    await asyncio.gather(*(send(pool) for pool in capacities))
    return sold


async def last_states(projections: Projections) -> dict[str, tuple[int, int]]:
    """By pool, what the table has at last."""
    states = projections.table(PoolStates)
    rows = sa.select(states.c.pool, states.c.capacity, states.c.reserved).order_by(states.c.pool, states.c.version)
    async with projections.engine.connect() as db:
        return {row.pool: (row.capacity, row.reserved) for row in await db.execute(rows)}


@pytest.mark.heavy
@pytest.mark.long_cases("sqlite")
@pytest.mark.verifies("P18")
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
async def test_table_rebuild_and_files_have_the_numbers_of_the_bookings(
    engine: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The process that writes them is killed again and again meanwhile."""
    database = f"sqlite:///{tmp_path}/analytics.db"
    if engine == "postgresql":
        server: PostgresServer = request.getfixturevalue("postgres")
        name = f"analytics_{server.new_schema()}"
        server.make_database(name)
        database = server.url.replace("/postgres?", f"/{name}?")
    journal, parquet = f"sqlite:///{tmp_path}/capacity.db", tmp_path / "states"
    command = [sys.executable, "-m", "examples.capacity_service", "analytics", "--every", "1"]
    command += ["--journal", journal, "--database", database, "--parquet", str(parquet)]
    async with ActorSystem(journal) as system:
        booking = asyncio.create_task(book(system))
        while not booking.done():
            writer = await asyncio.create_subprocess_exec(*command)
            await asyncio.wait((booking,), timeout=random.uniform(1.0, 4.0))
            writer.kill()
            await writer.wait()
        expected = await booking
        final = {pool: (CAPACITY * len(slots), sum(slots.values())) for pool, slots in expected.reserved.items()}
        async with Projections(journal, database, TABLES) as projections:
            await projections.caught_up(PoolStates)
            await projections.caught_up(SlotStates)
            assert await last_states(projections) == final
            await export(projections, parquet)
            assert await export(projections, parquet) == []
        async with Projections(journal, f"sqlite:///{tmp_path}/anew.db", TABLES) as anew:
            await anew.caught_up(PoolStates)
            assert await last_states(anew) == final
    counts = "count(*), count(DISTINCT (pool, version)), sum(quantity), sum(CAST(quantity > 0 AS INTEGER))"
    found = duckdb.sql(f"SELECT {counts} FROM read_parquet('{parquet}/*/*.parquet')").fetchall()
    reserved = sum(reserved for _, reserved in final.values())
    rows = len(final) + expected.writes.total()
    assert found == [(rows, rows, reserved, expected.writes["reserve"])]
    assert_page(answers(parquet), expected, tmp_path)


def assert_page(found: dict[str, Any], expected: Sold, tmp_path: Path) -> None:
    """The queries of the documentation give what follows from the bookings."""
    assert len(found) == 3
    sold: dict[tuple[str, date], list[int]] = defaultdict(lambda: [0, 0])
    for hotel, slots in expected.reserved.items():
        for night, reserved in slots.items():
            month = sold[hotel, date.fromisoformat(night).replace(day=1)]
            month[0] += reserved
            month[1] += CAPACITY
    _, _, rows = found["analytics-sold.svg"]
    percents = {
        (hotel, month.date() if isinstance(month, datetime) else month): percent for hotel, month, percent in rows
    }
    assert percents == pytest.approx({key: 100 * reserved / capacity for key, (reserved, capacity) in sold.items()})
    for picture, (title, columns, rows) in found.items():
        assert rows
        draw(title, columns, rows, tmp_path / picture)
        assert (tmp_path / picture).read_text().startswith("<?xml")


async def test_each_version_of_a_pool_with_holds_has_its_row(tmp_path: Path) -> None:
    journal = f"sqlite:///{tmp_path}/capacity.db"
    async with ActorSystem(journal) as system:
        pool = system.get(Pool, "p")
        await pool.adjust(PoolChange(capacity=5), closed=True)
        await pool.adjust(PoolChange(), add_capacity=4, closed=False)
        await system.get(Pool, "q").change(PoolChange(capacity=7))
        await pool.hold(2, "paid", 600)
        await pool.resize("paid", 3)
        await pool.confirm("paid")
        await pool.hold(1, "abandoned", 600)
        await pool.expire("abandoned")
        await change_reservation(system, "p", "paid", to_pool_id="q")
    async with Projections(journal, f"sqlite:///{tmp_path}/analytics.db", TABLES) as projections:
        await projections.caught_up(PoolStates)
        assert await last_states(projections) == {"p": (9, 0), "q": (7, 3)}
        states = projections.table(PoolStates)
        rows = sa.select(states.c.reserved).where(states.c.pool == "p").order_by(states.c.version)
        async with projections.engine.connect() as db:
            assert list(await db.scalars(rows)) == [0, 0, 2, 3, 3, 4, 3, 0]
