"""The bookkeeping tables have a version, and those of release 0.1.1 are migrated."""

import asyncio
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa
from click.testing import CliRunner

from actorkit import ActorSystem
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError
from actorkit.projection import Projections
from actorkit.projection.database.engine import engine_of
from actorkit.projection.database.kept import CURSOR, LETTER, OWN, SCHEMA, STATE
from actorkit.projection.database.migrations import SCHEMA_VERSION, migrate
from tests.projection.boxes import Sum

pytestmark = pytest.mark.thorough

VERSION_1 = """
CREATE TABLE actorkit_projection (name TEXT NOT NULL, version INTEGER NOT NULL, tables JSON NOT NULL,
    events JSON NOT NULL, journal TEXT NOT NULL, state TEXT NOT NULL, shown BOOLEAN NOT NULL,
    PRIMARY KEY (name, version));
CREATE TABLE actorkit_cursor (name TEXT NOT NULL, version INTEGER NOT NULL, shard INTEGER NOT NULL,
    position BIGINT NOT NULL, mover TEXT DEFAULT '' NOT NULL, PRIMARY KEY (name, version, shard));
CREATE TABLE actorkit_dead_letter (id {id}, name TEXT NOT NULL, version INTEGER NOT NULL, shard INTEGER NOT NULL,
    stream {bytes} NOT NULL, sequence BIGINT NOT NULL, event TEXT NOT NULL, event_version INTEGER NOT NULL,
    payload {bytes} NOT NULL, error TEXT NOT NULL, trace TEXT NOT NULL, time {time} NOT NULL, state TEXT NOT NULL)
"""
TYPES = {
    "sqlite": {"id": "INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT", "bytes": "BLOB", "time": "DATETIME"},
    "postgresql": {"id": "BIGSERIAL PRIMARY KEY", "bytes": "BYTEA", "time": "TIMESTAMPTZ"},
}


@pytest.fixture
async def engine(url):
    engine = engine_of(url)
    yield engine
    await engine.dispose()


async def create_version_1(engine, tables=3):
    async with engine.begin() as db:
        for statement in VERSION_1.format(**TYPES[engine.dialect.name]).split(";")[:tables]:
            await db.exec_driver_sql(statement)


async def layout(engine):
    def read(db):
        found = sa.inspect(db)
        return {
            table: [(each["name"], str(each["type"]), each["nullable"]) for each in found.get_columns(table)]
            for table in found.get_table_names()
        }

    async with engine.connect() as db:
        return await db.run_sync(read)


async def test_version_1_keeps_its_rows_and_ends_like_a_new_database(engine):
    await create_version_1(engine)
    state = {"name": "p", "version": 1, "tables": ["p"], "events": [], "journal": "j", "state": "paused", "shown": True}
    letter = {"name": "p", "version": 1, "shard": 3, "stream": b"box/a", "sequence": 2, "event": "put"}
    letter |= {"event_version": 1, "payload": b"", "error": "e", "trace": "", "state": "parked"}
    async with engine.begin() as db:
        await db.execute(sa.insert(STATE), state)
        await db.execute(sa.insert(CURSOR), {"name": "p", "version": 1, "shard": 3, "position": 7})
        await db.execute(sa.insert(LETTER), {**letter, "time": datetime.now(UTC)})
    await asyncio.gather(migrate(engine), migrate(engine), migrate(engine))
    migrated = await layout(engine)
    async with engine.begin() as db:
        assert (await db.execute(sa.select(SCHEMA))).all() == [(SCHEMA_VERSION,)]
        assert (await db.execute(sa.select(STATE))).all() == [(*state.values(), "", False, None, None)]
        assert (await db.execute(sa.select(CURSOR))).all() == [("p", 1, 3, 7, "", "")]
        assert (await db.execute(sa.select(*LETTER.c[tuple(letter)]))).all() == [tuple(letter.values())]
        await db.run_sync(OWN.drop_all)
    await migrate(engine)
    assert await layout(engine) == migrated


async def test_an_interrupted_migration_changes_nothing(engine):
    await create_version_1(engine)
    before = await layout(engine)

    def fail(connection, cursor, statement, *_):
        if statement.startswith("INSERT"):
            raise OSError("interrupted")

    sa.event.listen(engine.sync_engine, "before_cursor_execute", fail)
    with pytest.raises(OSError, match="interrupted"):
        await migrate(engine)
    assert await layout(engine) == before


async def test_an_interrupted_first_start_of_version_1_is_completed(engine):
    await create_version_1(engine, tables=1)
    await migrate(engine)
    assert {table: [column[0] for column in columns] for table, columns in (await layout(engine)).items()} == {
        table.name: list(table.c.keys()) for table in OWN.sorted_tables
    }


async def test_a_newer_version_is_refused_by_projections_and_the_command_line(engine, url):
    await migrate(engine)
    async with engine.begin() as db:
        await db.execute(sa.update(SCHEMA).values(version=99))
    async with ActorSystem("memory://") as system:
        with pytest.raises(ConfigurationError, match=r"bookkeeping schema 99.*Upgrade actorkit"):
            async with Projections(system, url, [Sum]):
                pass
    result = await asyncio.to_thread(CliRunner().invoke, main, ["projection", "list", "--database", url])
    assert result.exit_code == 1
    assert "bookkeeping schema 99" in result.output
