"""Everyday use as the manual describes it, and situations that have broken read models in other systems."""

import asyncio

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem
from actorkit.projection import Cause, Projection, Projections, ProjectionSettings, Table, key, on
from tests.projection.boxes import Box, Other, Put, ask, is_soon
from tests.projection.kit import cli

pytestmark = pytest.mark.thorough


class Stock(Table):
    box: str = key()
    units: int = 0

    @on(Put)
    def put(self, event: Put) -> None:
        if event.what == "delete":
            self.delete()
        elif event.what:
            raise ValueError(event.what)
        else:
            self.units += event.number


class History(Table):
    box: str = key()
    version: int = key(int)
    units: int = 0

    @on(Put)
    def put(self, event: Put) -> None:
        self.units += event.number

    @on(Other)
    def other(self, event: Other) -> None:
        self.delete()


class Ledger(Projection, ordered=True):
    lines = sa.Table("ledger", sa.MetaData(), sa.Column("n", sa.Integer, primary_key=True), sa.Column("box", sa.Text))

    @on(Put)
    async def put(self, event: Put, cause: Cause, db) -> None:
        await db.execute(sa.insert(self.lines).values(box=cause.entity))


def test_table_rows_shows_deletions(table_rows):
    assert table_rows.given(Stock, Put(3), Put(0, "delete")) == []
    assert table_rows.given(Stock, Put(3), Put(0, "delete"), Put(2), id="a") == [Stock(box="a", units=2)]
    assert table_rows.given(History, Put(3), Other(0), Put(2), id="a") == [History(box="a", version=3, units=2)]


@pytest.mark.long_cases("sqlite-100", "postgresql-1")
@pytest.mark.parametrize("events_max", [1, 100])
async def test_a_deleted_row_is_gone_and_a_later_event_begins_anew(url, events_max):
    async with ActorSystem("memory://") as system:
        for id in ("gone", "back"):
            await system.get(Box, id).put(3)
            await system.get(Box, id).put(0, "delete")
            await system.get(Box, id).other(0)
        await system.get(Box, "back").put(2)
        await system.get(Box, "never").put(0, "delete")
        await system.get(Box, "never").other(0)
        async with Projections(
            system, url, [Stock, History], settings=ProjectionSettings(events_max=events_max)
        ) as tables:
            await tables.caught_up(Stock)
            await tables.caught_up(History)
            assert await ask(tables, "SELECT * FROM stock") == [("back", 2)]
            assert await ask(tables, "SELECT * FROM history") == [("back", 4, 2)]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_checks")
async def test_rebuilding_while_running_works_with_no_events_and_repeatedly(url):
    ledger, ids = Ledger(), list("dbca")
    async with ActorSystem("memory://") as system, Projections(system, url, [Stock, ledger]) as tables:
        for new in ([], ids, []):
            for id in new:
                await system.get(Box, id).put(1)
                await tables.reached(ledger, id)
            for name, projection in (("stock", Stock), ("ledger", ledger)):
                assert (await cli(url, "rebuild", name)).exit_code == 0
                await tables.caught_up(projection)
        assert await ask(tables, "SELECT box FROM ledger ORDER BY n") == [(id,) for id in ids]
        assert await ask(tables, "SELECT count(*), max(units) FROM stock") == [(4, 1)]


async def test_no_event_is_skipped_among_concurrent_writers_and_unhandled_events(url):
    async def write(box):
        await box.put(1)
        await asyncio.gather(*(box.other(0) for _ in range(25)))
        await box.put(2)

    settings = ProjectionSettings(events_max=10)
    async with ActorSystem("memory://") as system, Projections(system, url, [Stock], settings=settings) as tables:
        await asyncio.gather(*(write(system.get(Box, str(n))) for n in range(10)))
        await tables.caught_up(Stock)
        assert await ask(tables, "SELECT count(*), min(units), max(units) FROM stock") == [(10, 3, 3)]


@pytest.mark.slow
@pytest.mark.usefixtures("quick_checks")
async def test_a_long_error_is_stored_and_a_rebuild_gets_past_its_event(url):
    async with ActorSystem("memory://") as system, Projections(system, url, [Stock]) as tables:
        await system.get(Box, "bad").put(1, "é" * 50_000)
        await system.get(Box, "bad").put(1)
        await system.get(Box, "good").put(1)
        await is_soon(tables, "SELECT sequence FROM actorkit_dead_letter", [(1,)])
        assert (await cli(url, "rebuild", "stock")).exit_code == 0
        await tables.caught_up(Stock)
        assert await ask(tables, "SELECT * FROM stock") == [("good", 1)]
        assert "1 dead letter remains" in await tables.problem(Stock)
