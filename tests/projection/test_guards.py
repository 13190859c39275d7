"""A projection is never silently wrong: changed journals, taken names, changed columns, switches and deleted rows."""

import shutil
import sqlite3
from contextlib import closing
from typing import Literal, NewType

import pytest
import sqlalchemy as sa
from prometheus_client import REGISTRY

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError
from actorkit.projection import Projections, ProjectionStopped
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import Box, ask
from tests.projection.kit import cli, run, table

pytestmark = pytest.mark.thorough


async def write(path, *numbers):
    async with ActorSystem(f"sqlite:///{path}", shards=1) as system:
        for number in numbers:
            await system.get(Box, "a").put(number)


@pytest.mark.heavy_cases("*-5")
@pytest.mark.parametrize("later", [3, 5])
async def test_a_restored_journal_stops_the_table_until_it_is_rebuilt(tmp_path, url, later):
    first, restored, items = tmp_path / "first.db", tmp_path / "restored.db", table()
    await write(first, 1)
    shutil.copy(first, restored)
    await write(first, 100, 100, 100)
    assert await run(f"sqlite:///{first}", url, items, "SELECT n FROM items") == [(301,)]
    with pytest.raises(ProjectionStopped, match=r"ends at 1\b"):
        await run(f"sqlite:///{restored}", url, items)
    await write(restored, *[1] * later)
    for journal in (restored, first):
        with pytest.raises(ProjectionStopped, match=r"record 4 .*shard 0 .*rebuild items"):
            await run(f"sqlite:///{journal}", url, items)
    assert REGISTRY.get_sample_value("actorkit_projection_stopped", {"projection": "items", "reason": "diverged"}) == 1
    assert "rebuild items" in (await cli(url, "list")).output
    assert (await cli(url, "resume", "items")).exit_code == 1
    assert (await cli(url, "wait", "items", "--journal", f"sqlite:///{restored}")).exit_code == 1
    assert (await cli(url, "rebuild", "items")).exit_code == 0
    assert await run(f"sqlite:///{restored}", url, items, "SELECT n FROM items") == [(1 + later,)]


async def test_a_gap_is_named(tmp_path, url):
    await write(tmp_path / "j.db", *[1] * 10)
    with closing(sqlite3.connect(tmp_path / "j.db")) as db, db:
        db.execute("DELETE FROM record WHERE log IN (4, 5)")
    with pytest.raises(ProjectionStopped, match="records 4 to 5 are missing"):
        await run(f"sqlite:///{tmp_path}/j.db", url, table())


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=2) as system:
        await system.get(Box, "a").put(5)
        yield system


async def test_names_have_owners_and_fit_at_any_length(system, url):
    await run(system, url, table(), "CREATE TABLE mine (x int)", "CREATE TABLE yours_1 (id text, n bigint)")
    for name, why in (("items_1", "belongs to projection items"), ("mine", "not create"), ("yours", "not create")):
        with pytest.raises(ConfigurationError, match=why):
            await run(system, url, table(name))
    assert (await cli(url, "drop", "items", "--version", "1", "--force")).exit_code == 0
    for name in ("items_1", "ü" * 31 + "a", "ü" * 31 + "b"):
        long = table(name, indexes=["a_b", ("a", "b")], a=(int, 0), b=(int, 0), a_b=(int, 0))
        for _ in range(2):
            assert await run(system, url, long, f'SELECT n FROM "{name}"') == [(5,)]


async def test_a_changed_type_gets_a_new_version_and_an_added_index_is_created(system, url):
    await run(system, url, table())
    assert await run(system, url, table(n=(str, "")), "SELECT n FROM items") == [("5",)]
    async with Projections(system, url, [table(indexes=["n"])]) as tables, tables.engine.connect() as db:
        [index] = await db.run_sync(lambda db: sa.inspect(db).get_indexes("items_1"))
    assert index["column_names"] == ["n"]


async def test_json_columns_of_the_previous_release_are_shown_as_their_base_types(system, url):
    # An optional union of unrelated types is stored as 0.1.1 stored Literal and NewType.
    old = table(status=(str | list[int], "paid"), n=(int | list[int], 0))
    await run(system, url, old, "UPDATE actorkit_projection SET json_columns = NULL")
    new = table(indexes=["status"], status=(Literal["open", "paid"], "paid"), n=(NewType("Count", int), 0))
    await system.get(Box, "a").put(1)
    assert await run(system, url, new, "SELECT n FROM items WHERE status = 'paid'") == [(6,)]
    async with Projections(system, url, [new]) as tables, tables.engine.connect() as db:
        rows = tables.table(new)
        assert (await db.execute(sa.select(rows).where(rows.c.status == "paid"))).all() == [("a", "paid", 6)]
        assert await verify_table(system.store, tables.engine, new, lambda *_: None) == (1, 0, [])


async def test_a_switch_keeps_dependent_views_and_grants_or_fails_visibly(system, url):
    grant = ["GRANT SELECT ON items, report TO pg_monitor"] if url.startswith("postgres") else []
    await run(system, url, table(a=(int, 1), b=(int, 2)), "CREATE VIEW report AS SELECT a, n FROM items", *grant)
    middle = table(version=2, a=(int, 2), new=(str, ""), b=(int, 2))
    assert await run(system, url, middle, "SELECT * FROM report") == [(2, 5)]
    assert await run(system, url, table(version=3, a=(int, 3)), "SELECT * FROM report") == [(3, 5)]
    async with Projections(system, url, [without := table(version=4)]) as tables:
        with pytest.raises(ProjectionStopped, match=r"version 4 cannot be shown.*report"):
            await tables.caught_up(without)
        assert await ask(tables, "SELECT * FROM report") == [(3, 5)]
    assert "cannot be shown" in (await cli(url, "list")).output
    if grant:
        may = "SELECT has_table_privilege('pg_monitor', name, 'SELECT') FROM unnest(ARRAY['items', 'report']) name"
        assert await run(system, url, middle, may) == [(True,), (True,)]


async def test_a_handler_deletes_its_row_and_a_later_event_begins_a_new_one(system, url):
    items = table()
    await run(system, url, items)
    for id, number, what in (("a", 1, "delete"), ("b", 7, ""), ("b", 1, "delete"), ("b", 2, "")):
        await system.get(Box, id).put(number, what)
    async with Projections(system, url, [items]) as tables:
        await tables.caught_up(items)
        assert await ask(tables, "SELECT * FROM items") == [("b", 2)]
        assert await verify_table(system.store, tables.engine, items, lambda *_: None) == (2, 0, [])


async def test_a_value_outside_a_literal_is_a_dead_letter_and_commands_exit_with_1(tmp_path, url):
    await write(tmp_path / "j.db", 1, 1)
    journal, items = f"sqlite:///{tmp_path}/j.db", table(n=(Literal[0, 1], 0))
    assert await run(journal, url, items, "SELECT n FROM items WHERE n = 1") == [(1,)]
    result = await cli(url, "wait", "items", "--journal", journal)
    assert (result.exit_code, "1 dead letter remains" in result.output) == (1, True)
