"""Events that the database rejects late or slowly become dead letters, and an operator can drop them."""

import asyncio

import pytest
import sqlalchemy as sa
from click.testing import CliRunner
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

from actorkit import ActorSystem
from actorkit.cli.main import main
from actorkit.projection import Cause, Projection, Projections, ProjectionStopped, on
from tests.projection.boxes import Box, Put, ask, is_soon
from tests.projection.kit import cli, run, table
from tests.projection.trail import Trail, call_in_turn
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


class Inserts(Projection, name="items"):
    rows = sa.Table("items", sa.MetaData(), sa.Column("id", sa.Text), sa.Column("n", sa.Integer))

    @on(Put)
    async def put(self, event: Put, cause: Cause, db) -> None:
        await db.execute(sa.insert(self.rows).values(id=cause.entity, n=event.number))


TROUBLES = {
    "foreign key": [
        "CREATE TABLE allowed (n bigint PRIMARY KEY)",
        "INSERT INTO allowed VALUES (1)",
        "ALTER TABLE items_1 ADD FOREIGN KEY (n) REFERENCES allowed DEFERRABLE INITIALLY DEFERRED",
    ],
    "statement timeout": [
        "CREATE FUNCTION slow() RETURNS trigger AS 'BEGIN PERFORM pg_sleep(60); RETURN NEW; END' LANGUAGE plpgsql",
        "CREATE TRIGGER slow BEFORE INSERT ON items_1 FOR EACH ROW WHEN (NEW.n = 13) EXECUTE FUNCTION slow()",
        "DO $$ BEGIN EXECUTE 'ALTER DATABASE ' || current_database() || ' SET statement_timeout = 700'; END $$",
    ],
}


def count_letters():
    return REGISTRY.get_sample_value("actorkit_projection_dead_letters_total", {"projection": "items"}) or 0


@pytest.mark.slow
@pytest.mark.heavy_cases("Inserts-statement*")
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("trouble", TROUBLES)
@pytest.mark.parametrize("make", [table, Inserts])
async def test_a_late_or_slow_rejection_is_a_counted_dead_letter(url, make, trouble):
    items, before = make(), count_letters()
    async with ActorSystem("memory://") as system:
        await run(system, url, items, *TROUBLES[trouble])
        await system.get(Box, "bad").put(13)
        await system.get(Box, "good").put(1)
        async with Projections(system, url, [items]) as tables, asyncio.timeout(30):
            await tables.caught_up(items)
            assert await ask(tables, "SELECT id, n FROM items") == [("good", 1)]
            [(stream, error)] = await ask(tables, "SELECT stream, error FROM actorkit_dead_letter")
            assert stream == b"trouble.box/bad"
            assert trouble in error
            assert "1 dead letter remains" in await tables.problem(items)
    assert count_letters() == before + 1


@pytest.mark.slow
@pytest.mark.heavy_cases("Inserts-*")
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.parametrize("make", [table, Inserts])
async def test_a_timeout_on_a_locked_table_is_no_dead_letter(url, make):
    items, before = make(), count_letters()

    async def has_failed():
        return any(each["event"] in ("projection.waits", "projection.put_aside") for each in logs)

    async with ActorSystem("memory://") as system:
        await run(system, url, items, *TROUBLES["statement timeout"])
        async with Projections(system, url, [items]) as tables:
            async with tables.engine.begin() as db:
                await db.exec_driver_sql("LOCK TABLE items_1 IN SHARE MODE")
                with capture_logs() as logs:
                    await system.get(Box, "good").put(1)
                    await until(has_failed)
            await tables.caught_up(items)
            assert await ask(tables, "SELECT id, n FROM items") == [("good", 1)]
    assert count_letters() == before


@pytest.mark.usefixtures("quick_checks")
async def test_dropping_a_dead_letter_continues_an_ordered_projection(url):
    trail = Trail()
    trail.fails_at = 2
    async with ActorSystem("memory://", shards=8) as system, Projections(system, url, [trail]) as tables:
        await call_in_turn(system, 0, range(5))
        with pytest.raises(ProjectionStopped, match="a dead letter"):
            await tables.caught_up(trail)
        [(id,)] = await ask(tables, "SELECT id FROM actorkit_dead_letter")
        result = await asyncio.to_thread(CliRunner().invoke, main, ["dead-letters", "drop", str(id), "--database", url])
        assert result.exit_code == 0, result.output
        await tables.caught_up(trail)
        assert await ask(tables, "SELECT step FROM trail ORDER BY n") == [(0,), (1,), (3,), (4,)]
        assert await ask(tables, "SELECT state FROM actorkit_dead_letter") == [("dropped",)]
        assert await tables.problem(trail) == ""
        trail.fails_at = None
        assert (await cli(url, "rebuild", "trail")).exit_code == 0
        await is_soon(tables, "SELECT step FROM trail ORDER BY n", [(n,) for n in range(5)])
