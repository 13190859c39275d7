"""Every build happens beside the shown version, and no reader meets part of one or waits for its switch."""

import asyncio

import asyncpg
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import registry

from actorkit import ActorSystem, writes
from actorkit._node.admin.cluster import MemberWatch
from actorkit._node.console.lag import LagWatch
from actorkit.projection import Cause, Projection, Projections, on
from actorkit.projection.database.renaming import with_tables
from actorkit.projection.running import retirement
from actorkit.projection.running.projector import Projector
from tests.projection.boxes import Box, Put, ask, is_soon
from tests.projection.kit import SHOWN, cli, run, table
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("quick_checks")]
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
TOTAL = "SELECT sum(n) FROM items"


class Lines(Projection, name="items"):
    lines = sa.Table("items", sa.MetaData(), sa.Column("n", sa.Integer))

    def __init__(self):
        self.insert = sa.text(f"INSERT INTO {self.lines} VALUES (:n)")

    @on(Put)
    async def put(self, event: Put, db) -> None:
        await db.execute(self.insert, {"n": event.number})


class Mapped(Projection, name="items"):
    lines = sa.Table("items", sa.MetaData(), sa.Column("id", sa.Text, primary_key=True), sa.Column("n", sa.Integer))

    @on(Put)
    async def put(self, event: Put, cause: Cause, db) -> None:
        async with AsyncSession(db) as session:
            session.add(Line(id=cause.id, n=event.number))
            await session.commit()


class Line: ...


registry().map_imperatively(Line, Mapped.lines)


@pytest.fixture
async def system():
    clock = MovableClock()
    clock.skip(days=-1)
    async with ActorSystem("memory://", shards=2, entities=[Box], clock=clock) as system:
        for id in "abc":
            await system.get(Box, id).put(1)
        yield system


@pytest.fixture
def held(monkeypatch):
    """The versions in this set do not advance."""
    versions = set()
    monkeypatch.setattr("actorkit.projection.projections._BUILD_S", 0)
    monkeypatch.setattr(Projector, "_may_advance", lambda it: it.output.version not in versions and it.health.is_active)
    return versions


async def scalar(tables, query):
    async with tables.engine.connect() as db:
        return await db.scalar(query)


async def statuses(system, tables):
    (database,) = await LagWatch(system.store, lambda: [tables.engine], MemberWatch(system.store).members).read()
    return database.projections


@pytest.mark.verifies("P18")
@pytest.mark.parametrize("declared", [table(), Lines(), Mapped()], ids=["table", "text", "mapped"])
async def test_readers_get_current_rows_throughout_a_rebuild(system, url, held, monkeypatch, declared):
    monkeypatch.setattr(retirement, "_MOVING_S", 0)
    async with Projections(system, url, [declared]) as tables:
        await tables.caught_up(declared, deadline_s=PATIENCE_S)
        kept = [sa.select(sa.func.sum(tables.table(declared).c.n)), sa.text(TOTAL)]
        if isinstance(declared, Projection):
            kept.append(sa.select(sa.func.sum(declared.lines.c.n)))
        async with tables.engine.begin() as db:
            await db.exec_driver_sql("UPDATE items_1 SET n = n + 100")
        held.add(2)
        assert (await cli(url, "rebuild", "items")).exit_code == 0
        await is_soon(tables, "SELECT count(*) FROM items_2", [(0,)])
        with writes() as written:
            await system.get(Box, "d").put(1)
        await tables.caught_up(declared, written.token, deadline_s=PATIENCE_S)
        for query in kept:
            assert await scalar(tables, query) == 304
        held.clear()
        await tables.caught_up(declared, deadline_s=PATIENCE_S)
        await is_soon(tables, "SELECT version FROM actorkit_projection", [(2,)])
        await system.get(Box, "e").put(1)
        await tables.caught_up(declared, deadline_s=PATIENCE_S)
        for query in kept:
            assert await scalar(tables, query) == 5
    assert await run(system, url, declared, SHOWN) == [(2,)]


async def test_a_caller_reads_its_writes_while_rebuilds_come_and_go(system, url):
    items = table()

    async def write_and_read():
        total = 3
        while not rebuilds.done():
            with writes() as written:
                await system.get(Box, str(total % 5)).put(1)
            total += 1
            await tables.caught_up(items, written.token, deadline_s=PATIENCE_S)
            assert await scalar(tables, sa.select(sa.func.sum(tables.table(items).c.n))) == total

    async def rebuild():
        for version in (2, 3, 4):
            await cli(url, "rebuild", "items")
            await is_soon(tables, SHOWN, [(version,)])

    async with Projections(system, url, [items]) as tables, asyncio.TaskGroup() as tasks:
        rebuilds = tasks.create_task(rebuild())
        await write_and_read()


@on_sqlite
async def test_a_raised_projection_passes_the_number_that_a_rebuild_has_taken(system, url):
    class Raised(Projection, name="items", version=2):
        lines = sa.Table("items", sa.MetaData(), sa.Column("n", sa.Integer))

        @on(Put)
        async def put(self, event: Put, db) -> None:
            await db.execute(self.lines.insert().values(n=10 * event.number))

    await run(system, url, Lines())
    await cli(url, "rebuild", "items")
    await run(system, url, Lines())
    async with Projections(system, url, [Raised()]) as tables:
        await tables.caught_up(Raised, deadline_s=PATIENCE_S)
        assert await ask(tables, SHOWN) == [(3,)]
        assert await scalar(tables, sa.select(sa.func.sum(Raised.lines.c.n))) == 30


async def test_the_view_appears_when_the_first_version_is_whole(system, url, held):
    items = table()
    held.add(1)
    async with Projections(system, url, [items]) as tables:
        with pytest.raises(DBAPIError):
            await ask(tables, TOTAL)
        held.clear()
        await tables.caught_up(items, deadline_s=PATIENCE_S)
        assert await ask(tables, TOTAL) == [(3,)]


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_a_long_report_delays_only_the_switch_of_the_view(system, url):
    new = table(version=2)
    await run(system, url, table())
    report = await asyncpg.connect(url)
    await report.execute("BEGIN; SELECT * FROM items")
    async with Projections(system, url, [new]) as tables:
        await system.get(Box, "a").put(10)
        await tables.caught_up(new, deadline_s=PATIENCE_S)
        assert await scalar(tables, sa.select(sa.func.sum(tables.table(new).c.n))) == 13
        statements = []
        sa.event.listen(tables.engine.sync_engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
        for _ in range(3):
            await tables.caught_up(new, deadline_s=PATIENCE_S)
        assert not [each for each in statements if "VIEW" in each]
        assert await ask(tables, "SELECT 1 FROM actorkit_projection WHERE problem LIKE '%a long transaction%'")
        await report.close()
        await is_soon(tables, TOTAL, [(13,)])


@on_sqlite
async def test_the_console_calls_a_build_of_old_events_catching_up(system, url, held):
    held.add(1)
    async with Projections(system, url, [table()]) as tables:
        assert [each.status for each in await statuses(system, tables)] == ["catching up"]


@on_sqlite
async def test_the_console_says_that_the_view_is_frozen_behind_a_stopped_version(system, url, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.lag._PROBE_S", 0)
    await run(system, url, table())
    await system.get(Box, "a").put(1)
    failing = table(n=(bool, "no number"))
    async with Projections(system, url, [failing]) as tables:
        await until(lambda: ask(tables, "SELECT 1 FROM actorkit_projection WHERE problem LIKE '%more dead letters%'"))
        old, new = await statuses(system, tables)
        assert old.status == "frozen"
        assert "old rows" in old.explanation
        assert "Version 2 is to replace it, but is stopped" in old.explanation
        assert new.status == "stopped"


def test_only_identifiers_are_renamed():
    statement = """SELECT "t_1".n, t_10, 'it''s t_1' FROM t_1 /* t_1 isn't */ JOIN t_1 t_1_1 -- t_1"""
    expected = """SELECT "t_2".n, t_10, 'it''s t_1' FROM t_2 /* t_1 isn't */ JOIN t_2 t_1_1 -- t_1"""
    assert with_tables(statement, {"t_1": "t_2"}) == expected


@on_sqlite
async def test_a_rebuild_can_be_given_up_after_its_switch_and_begun_again(system, url):
    items = table()
    async with Projections(system, url, [items]) as tables:
        total = sa.select(sa.func.sum(tables.table(items).c.n))
        for number, command in enumerate([["rebuild"], ["drop", "--version", "2"], ["rebuild"]], 4):
            assert (await cli(url, *command, "items")).exit_code == 0
            await system.get(Box, "a").put(1)
            await tables.caught_up(items, deadline_s=PATIENCE_S)
            assert await scalar(tables, total) == number
            assert await ask(tables, TOTAL) == [(number,)]
        assert await ask(tables, SHOWN) == [(2,)]


@on_sqlite
async def test_a_rebuild_means_the_running_code_although_earlier_code_has_started_since(system, url):
    await run(system, url, table())
    async with Projections(system, url, [table(version=2)]):
        async with Projections(system, url, [table()]):
            pass
        assert "items 2 is being rebuilt" in (await cli(url, "rebuild", "items")).output


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_a_snapshot_from_before_a_rebuild_keeps_its_rows(system, url):
    items = table()
    async with Projections(system, url, [items]) as tables, tables.engine.connect() as report:
        await tables.caught_up(items, deadline_s=PATIENCE_S)
        await report.execution_options(isolation_level="REPEATABLE READ")
        await report.exec_driver_sql("SELECT 1")
        await cli(url, "rebuild", "items")
        await tables.caught_up(items, deadline_s=PATIENCE_S)
        assert await report.scalar(sa.select(sa.func.sum(tables.table(items).c.n))) == 3
        assert await report.scalar(sa.text(TOTAL)) == 3
        await report.rollback()
        await is_soon(tables, SHOWN, [(2,)])
