"""A version's record keeps what 0.11.0 has stored as marks, also while a process of that release goes on."""

import pytest
import sqlalchemy as sa

from actorkit.projection.database.engine import engine_of
from actorkit.projection.database.kept import CURSOR, LETTER, STATE, TAKEN_OVER
from actorkit.projection.database.migrations import migrate
from actorkit.projection.database.names import own_suffix
from actorkit.projection.database.versions import Loss, Phase, Step
from tests.projection.kit import change_record, records_in

MARKS = [
    *("!cause:its columns have changed: n", "!children-of:id", "!code:s3.15:box/put:0a", "!code:3.13:box/put:0b"),
    *("!database:d1", "!declared:1", "!expires:box", "!is-table", "!keeps-rows", "!lists-skipped", "!outlives:box"),
    *("!replaces:1", "!runs:p1:99", "!shown-by-node", "!skipped:!accepted:5.0 0:7 1:9", "!skipped:!built"),
    *("!skipped:!lost:6.0 0:8", "!skipped:box/other", "!value:ab:RATE", "box/put"),
]


@pytest.fixture
async def engine(url):
    engine = engine_of(url)
    await migrate(engine)
    row = {"name": "items", "version": 2, "tables": ["items"], "events": MARKS, "state": "filling", "shown": True}
    async with engine.begin() as db:
        await db.execute(sa.insert(STATE), row | {"journal": "2:j!events_removed"})
    yield engine
    await engine.dispose()


async def test_marks_become_fields_and_survive_a_write(engine):
    (record,) = await records_in(engine)
    assert record.declared == 1
    assert record.phase is Phase.STOPPED
    assert record.stopped == "events_removed"
    assert record.journal == "j"
    assert record.cause == "its columns have changed: n"
    assert record.handled == {"box/put"}
    assert record.skipped == {"box/other"}
    assert record.code.digests == {"box/put": {"3.15": "0a"}}
    assert record.code.mixed == set()
    assert record.accepted == Loss(5.0, {0: 7, 1: 9})
    assert record.loss == Loss(6.0, {0: 8})
    assert record.is_built
    assert record.has_copied_rows
    await change_record(engine, lambda _: None)
    assert await records_in(engine) == [record]


async def test_both_releases_see_the_changes_that_they_need(engine):
    def change(stored):
        stored.take(Step.RESTART)
        stored.skipped = set()
        stored.handled.add("box/added")

    await change_record(engine, change)
    (record,) = await records_in(engine)
    assert record.skipped == set()
    async with engine.begin() as db:
        row = (await db.execute(sa.select(STATE))).one()
        assert row.events == sorted([*MARKS, "box/added"])
        assert row.journal == "j"
        await db.execute(sa.update(STATE).values(events=[*row.events, "!skipped:box/later"]))
    (record,) = await records_in(engine)
    assert "box/later" in record.skipped


async def test_the_saved_rows_of_an_unfinished_rebuild_become_a_version(engine):
    async with engine.begin() as db:
        await db.exec_driver_sql("ALTER TABLE actorkit_projection DROP COLUMN record")
        await db.exec_driver_sql(f"CREATE TABLE actorkit_saved_{own_suffix('items', 2)} AS SELECT 'a' AS id, 5 AS n")
        await db.execute(sa.insert(CURSOR).values(name="items", version=-2, shard=0, position=7))
        await db.execute(sa.insert(TAKEN_OVER).values(name="items", version=-2, stream=b"box/b", sequence=3))
    await migrate(engine)
    assert [each.version for each in await records_in(engine)] == [0, 2]
    async with engine.connect() as db:
        assert (await db.exec_driver_sql("SELECT * FROM items_0")).all() == [("a", 5)]
        assert (await db.execute(sa.select(CURSOR.c.version, CURSOR.c.position))).all() == [(0, 7)]
        assert (await db.execute(sa.select(LETTER.c.version, LETTER.c.sequence))).all() == [(0, 4)]
