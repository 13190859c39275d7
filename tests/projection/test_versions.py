"""The versions of a ``Projection`` share no rows, keys, sequences or changed types."""

import asyncio
import enum

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from actorkit import ActorSystem
from actorkit.projection import Projection, Projections, on
from tests.projection.boxes import Box, Put, ask
from tests.projection.kit import cli, run
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


on_postgres = pytest.mark.parametrize("url", [pytest.param("postgresql", marks=pytest.mark.slow)], indirect=True)


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=2) as system:
        await system.get(Box, "a").put(3, "tea")
        yield system


def declared(*items, name="tally", **metadata):
    columns = sa.Column("what", sa.Text, primary_key=True), sa.Column("n", sa.Integer)
    return sa.Table(name, sa.MetaData(**metadata), *(items or columns))


def release(version, sql, statement):
    """A projection whose handler executes ``statement(own table, event)``."""

    class Tally(Projection, name="tally", version=version):
        table = sql

        @on(Put)
        async def put(self, event, db):
            await db.execute(statement(self.table, event))

    return Tally()


def adds_to(name=None):
    def statement(own, event):
        sql = f"INSERT INTO {name or own} AS t VALUES (:what, :n) ON CONFLICT (what) DO UPDATE SET n = t.n + :n"
        return sa.text(sql).bindparams(what=event.what, n=event.number)

    return statement


def inserts(table, event):
    return table.insert().values(what=event.what)


@on_postgres
async def test_each_version_writes_its_own_rows_through_the_plain_name(system, url):
    old, new = (release(version, declared(), adds_to("tally")) for version in (1, 2))
    async with asyncio.timeout(60), Projections(system, url, [old]) as before:
        await before.caught_up(old)
        async with Projections(system, url, [new]) as after:
            await after.caught_up(new)
            await system.get(Box, "a").put(4, "tea")
            await before.caught_up(old)
            await after.caught_up(new)
            assert await ask(before, "SELECT version FROM actorkit_projection WHERE shown") == [(2,)]
            for table in ("tally", "tally_1", "tally_2"):
                assert await ask(before, f"SELECT n FROM {table}") == [(7,)]


async def test_a_new_version_reads_its_own_rows_through_the_plain_name(system, url):
    def statement(own, event):
        return sa.text(f"INSERT INTO {own} SELECT 'rows before', count(*) FROM tally")

    for version in (1, 2):
        assert await run(system, url, release(version, declared(), statement), "SELECT n FROM tally") == [(0,)]


@pytest.mark.parametrize("name", ["tally_1", "{schema}.tally", "{schema}.tally_1"])
async def test_a_write_into_the_shown_version_becomes_a_dead_letter(system, url, name):
    await run(system, url, release(1, declared(), adds_to()))
    schema = "main" if url.startswith("sqlite") else "public"
    new = release(2, declared(), adds_to(name.format(schema=schema)))
    assert await run(system, url, new, "SELECT n FROM tally") == [(3,)]
    [(error,)] = await run(system, url, new, "SELECT error FROM actorkit_dead_letter")
    assert "tally" in error
    assert "another version" in error or "view" in error
    assert await run(system, url, release(2, declared(), adds_to()), "SELECT n FROM tally_1") == [(3,)]


@pytest.mark.parametrize("name", ["{schema}.tally", "report"])
async def test_a_read_of_the_shown_version_through_a_view_becomes_a_dead_letter(system, url, name):
    def statement(own, event):
        source = name.format(schema="main" if url.startswith("sqlite") else "public")
        return sa.text(f"INSERT INTO {own} SELECT 'rows before', count(*) FROM {source}")

    await run(system, url, release(1, declared(), adds_to()), "CREATE VIEW report AS SELECT * FROM tally")
    [(error,)] = await run(system, url, release(2, declared(), statement), "SELECT error FROM actorkit_dead_letter")
    assert "another version" in error
    assert await run(system, url, release(2, declared(), statement), "SELECT n FROM report") == [(3,)]


@on_postgres
async def test_without_the_right_to_temporary_views_the_plain_name_is_refused(system, url, postgres):
    role = postgres.new_schema()
    database = sa.make_url(url).database
    grants = f"CREATE ROLE {role} LOGIN PASSWORD 'p'", f"GRANT ALL ON SCHEMA public TO {role}"
    async with (engine := Projections(system, url, []).engine).begin() as db:
        for statement in (*grants, f"REVOKE TEMP ON DATABASE {database} FROM PUBLIC"):
            await db.exec_driver_sql(statement)
    await engine.dispose()
    url = sa.make_url(url).set(username=role, password="p").render_as_string(hide_password=False)
    for version in (1, 2):
        assert await run(system, url, release(version, declared(), adds_to("tally")), "SELECT n FROM tally") == [(3,)]
    assert await run(system, url, release(3, declared(), adds_to()), "SELECT n FROM tally_3") == [(3,)]


def wrapped(kind):
    return type("Wrapped", (sa.TypeDecorator,), {"impl": kind, "cache_ok": True})()


@on_postgres
@pytest.mark.heavy_cases("array-*", "module-*", "wrapped-*")
@pytest.mark.parametrize("form", ["plain", "array", "wrapped", "variant", "module", "cast"])
async def test_an_enum_gains_a_member(system, url, form):
    def version(number, *members):
        kind = sa.Enum(enum.Enum("Drink", members), name="what")
        kinds = {
            "array": sa.ARRAY(kind),
            "wrapped": wrapped(kind),
            "variant": sa.Text().with_variant(kind, "postgresql"),
        }
        table = declared(sa.Column("what", kinds.get(form, kind)))

        def statement(own, event):
            if form == "cast":
                return own.insert().values(what=sa.cast(event.what, kind))
            return (table if form == "module" else own).insert().values(what=value(event.what))

        return release(number, table, statement)

    def value(what):
        return [what] if form == "array" else what

    await run(system, url, version(1, "tea"))
    await system.get(Box, "a").put(1, "coffee")
    for _ in range(2):
        new = version(2, "coffee", "tea")
        async with Projections(system, url, [new]) as tables, tables.engine.connect() as db:
            await tables.caught_up(new)
            assert await ask(tables, "SELECT count(*) FROM tally") == [(2,)]
            assert await db.scalar(sa.select(sa.func.count()).where(new.table.c.what == value("coffee"))) == 1
    assert (await cli(url, "drop", "tally", "--version", "2")).exit_code == 0
    assert await run(system, url, version(1, "tea"), "SELECT enumlabel FROM pg_enum") == [("tea",)]


@on_postgres
async def test_the_readers_of_an_unchanged_enum_survive_a_switch(system, url):
    table = declared(sa.Column("what", sa.Enum("tea", "coffee", name="drink")))
    await run(system, url, release(1, table, inserts), "CREATE VIEW teas AS SELECT * FROM tally WHERE what = 'tea'")
    query = "SELECT count(*), max(version) FROM teas, actorkit_projection WHERE shown AND what = CAST('tea' AS drink)"
    assert await run(system, url, release(2, table, inserts), query) == [(1, 2)]


@on_postgres
@pytest.mark.parametrize("key", ["one_each", "Ü" * 31, None])
async def test_named_constraints_and_sequences_belong_to_one_version(system, url, key):
    convention = {"pk": "pk_%(table_name)s", "uq": "uq_%(table_name)s_%(column_0_name)s_" + "x" * 60}
    unique = sa.UniqueConstraint("what", name=key)
    id = sa.Column("id", sa.Integer, sa.Sequence("ids"), primary_key=True)
    positive = sa.CheckConstraint("id > 0", name="positive")
    table = declared(id, sa.Column("what", sa.Text), unique, positive, naming_convention=convention)

    def statement(own, event):
        return postgresql.insert(own).values(what=event.what).on_conflict_do_nothing(constraint=key or unique)

    await system.get(Box, "a").put(1, "tea")
    for version in (1, 2, 2, 3, 1):
        query = f"SELECT id, (SELECT count(*) FROM actorkit_dead_letter) FROM tally_{version}"
        assert await run(system, url, release(version, table, statement), query) == [(1, 0)]
    for version in (1, 2):
        assert (await cli(url, "drop", "tally", "--version", str(version))).exit_code == 0
    await system.get(Box, "a").put(1, "coffee")
    assert await run(system, url, release(3, table, statement), "SELECT id FROM tally ORDER BY id") == [(1,), (3,)]


@on_postgres
async def test_a_domain_can_change(system, url):
    for version, check in ((1, "VALUE = 'tea'"), (2, "VALUE <> ''")):
        table = declared(sa.Column("what", postgresql.DOMAIN("drink", sa.Text, check=check)))
        assert await run(system, url, release(version, table, inserts), "SELECT count(*) FROM tally") == [(version,)]
        await system.get(Box, "a").put(1, "coffee")


@on_postgres
async def test_a_switch_waits_for_row_level_security_on_the_new_table(system, url, postgres):
    role = postgres.new_schema()
    read = f"SET LOCAL ROLE {role}", "SELECT n FROM tally"
    old, new = (release(version, declared(), adds_to()) for version in (1, 2))
    setup = (
        f"CREATE ROLE {role}",
        f"GRANT SELECT ON tally, tally_1 TO {role}",
        f"ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {role}",
        "ALTER TABLE tally_1 ENABLE ROW LEVEL SECURITY",
        f"ALTER VIEW tally OWNER TO {role}",
    )
    assert await run(system, url, old, *setup, *read) == []
    async with Projections(system, url, [new]) as tables:
        refused = "SELECT version FROM actorkit_projection WHERE problem LIKE '%row-level security protects tally_1%'"
        await until(lambda: ask(tables, refused))
    assert await run(system, url, old, "ALTER TABLE tally_2 ENABLE ROW LEVEL SECURITY", *read) == []
    assert await run(system, url, new, "SELECT version FROM actorkit_projection WHERE shown") == [(2,)]
    assert await run(system, url, new, *read) == []


@on_postgres
async def test_a_rebuild_deletes_no_row_of_the_application(system, url):
    notes = "CREATE TABLE notes (what text REFERENCES tally_1 ON DELETE CASCADE)", "INSERT INTO notes VALUES ('tea')"
    await run(system, url, release(1, declared(), adds_to()), *notes)
    result = await cli(url, "rebuild", "tally")
    assert result.exit_code == 0
    assert await run(system, url, release(1, declared(), adds_to()), "SELECT what FROM notes") == [("tea",)]
