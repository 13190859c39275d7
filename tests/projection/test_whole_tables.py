"""A query gives the rows of a complete version, or raises. Old versions end by themselves."""

import asyncio
from contextlib import AsyncExitStack

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import registry
from structlog.testing import capture_logs

from actorkit import ActorSystem, writes
from actorkit._node.admin.cluster import MemberWatch
from actorkit._node.admin.projections import dead_letters, list_projections, projection_lags, resolve_dead_letters
from actorkit._node.console.lag import LagWatch
from actorkit.cli.serving import CommandSystem
from actorkit.errors import Unavailable
from actorkit.projection import Projection, Projections, Table, key, on
from actorkit.projection.database.kept import STATE
from actorkit.projection.logs.event_sources import NodeShards
from actorkit.projection.running.projector import Projector
from tests.projection.boxes import Box, Put, ask
from tests.projection.kit import cli, projector_of, run
from tests.projection.nodes import Nodes
from tests.projection.pools import Occupancy, Pool, Wider
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("quick_checks")]
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
VERSIONS = "SELECT version FROM actorkit_projection ORDER BY version"


def edited(rate, *, has_note=False):
    """The table of a release. The rate 0 fails for each event."""

    class Totals(Table):
        id: str = key()
        total: int = 0
        if has_note:
            note: str = ""

        @on(Put)
        def put(self, event: Put) -> None:
            self.total += event.number * rate * rate // rate

    return Totals


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=2, entities=[Box]) as system:
        for id in "abc":
            await system.get(Box, id).put(1)
        yield system


@pytest.fixture
def building(monkeypatch):
    """Projectors advance only while this event is set."""
    allowed = asyncio.Event()
    allowed.set()
    monkeypatch.setattr("actorkit.projection.projections._BUILD_S", 0)
    monkeypatch.setattr(Projector, "_may_advance", lambda self: allowed.is_set() and self.health.is_active)
    return allowed


def total_of(table):
    return sa.select(sa.func.sum(table.c.total))


def mapped(table):
    class Row: ...

    registry().map_imperatively(Row, table, primary_key=[table.c.total])
    return Row


async def scalar(engine, query):
    async with engine.connect() as db:
        return await db.scalar(query)


@pytest.mark.verifies("P18")
async def test_the_shown_version_stands_in_until_the_edited_one_has_caught_up(system, url, building):
    await run(system, url, edited(1))
    new = edited(2)
    building.clear()
    async with Projections(system, url, [edited(1)]), Projections(system, url, [new]) as tables:
        table = tables.table(new)
        kept = total_of(table)
        assert await scalar(tables.engine, kept) == 3
        assert await scalar(tables.engine, total_of(table.alias())) == 3
        assert await ask(tables, f"SELECT sum(total) FROM {table}") == [(3,)]
        with writes() as written:
            await system.get(Box, "a").put(1)
        with pytest.raises(TimeoutError):
            await tables.caught_up(new, written.token, deadline_s=0.1)
        building.set()
        await tables.caught_up(new, written.token, deadline_s=PATIENCE_S)
        assert await scalar(tables.engine, kept) == 8


async def test_each_kind_of_query_leaves_the_stand_in_although_the_view_stays(system, url, building, monkeypatch):
    monkeypatch.setattr(NodeShards, "awaited", lambda self: "the old nodes have left")
    await run(system, url, edited(1))
    new = edited(2)
    building.clear()
    async with Projections(system, url, [edited(1)]), Projections(system, url, [new]) as tables:
        table = tables.table(new)
        other = table.alias()
        row = mapped(table)
        queries = [
            total_of(table).join_from(table, other, table.c.id == other.c.id),
            total_of(sa.select(table).subquery()),
            total_of(sa.select(table).cte()),
            total_of(sa.union(sa.select(table), sa.select(other)).subquery()),
            total_of(table).where(sa.exists().where(other.c.total == table.c.total)),
            sa.select(sa.func.sum(row.total)),
            total_of(sa.select(row).subquery()),
        ]

        async def totals():
            async with AsyncSession(tables.engine) as session:
                return [await session.scalar(each) for each in queries]

        assert await totals() == [3] * len(queries)
        building.set()
        await tables.caught_up(new, "*", deadline_s=PATIENCE_S)
        assert await ask(tables, "SELECT sum(total) FROM totals") == [(3,)]
        assert await totals() == [6] * len(queries)


@pytest.mark.long_cases("sqlite-added column", "postgresql-first version")
@pytest.mark.parametrize("earlier", [None, edited(1)], ids=["first version", "added column"])
async def test_a_query_raises_while_no_version_can_answer_it(system, url, building, earlier):
    if earlier is not None:
        await run(system, url, earlier)
    new = edited(2, has_note=True)
    building.clear()
    tables = Projections(system, url, [new])
    kept = total_of(tables.table(new))
    # A new engine adds listeners to the pool, which SQLAlchemy does not allow while the pool connects.
    other = create_async_engine(tables.engine.url, pool=tables.engine.pool)
    async with tables, AsyncExitStack() as stack:
        with pytest.raises(Unavailable, match="being built"):
            await scalar(tables.engine, kept)
        stack.push_async_callback(other.dispose)
        with pytest.raises(Unavailable):
            await scalar(other, kept)
        building.set()
        await tables.caught_up(new, "*", deadline_s=PATIENCE_S)
        assert await scalar(tables.engine, kept) == 6


@on_sqlite
async def test_a_small_table_can_be_read_at_once(system, url, monkeypatch):
    monkeypatch.setattr("actorkit.projection.projections._BUILD_S", PATIENCE_S)
    table = edited(1)
    async with Projections(system, url, [table]) as tables:
        assert await scalar(tables.engine, total_of(tables.table(table))) == 3


@pytest.mark.long_cases("postgresql")
async def test_a_rollback_does_not_read_its_outdated_rows(system, url, building):
    old = edited(1)
    await run(system, url, old)
    await system.get(Box, "d").put(1)
    await run(system, url, edited(2))
    building.clear()
    async with Projections(system, url, [old]) as tables:
        with pytest.raises(Unavailable, match="being built"):
            await scalar(tables.engine, total_of(tables.table(old)))
        async with Projections(system, url, [edited(2)]):
            await tables.problem(old)
            assert await scalar(tables.engine, total_of(tables.table(old))) == 8
        building.set()
        await tables.caught_up(old)
        assert await scalar(tables.engine, total_of(tables.table(old))) == 4


@on_sqlite
async def test_a_complete_table_is_readable_at_once_after_a_restart_unless_it_is_paused(system, url, building):
    table = edited(1)
    await run(system, url, table)
    await system.get(Box, "d").put(1)
    building.clear()
    await cli(url, "pause", "totals")
    async with Projections(system, url, [table]) as tables:
        with pytest.raises(Unavailable, match="actorkit projection resume totals"):
            await scalar(tables.engine, total_of(tables.table(table)))
    await cli(url, "resume", "totals")
    async with Projections(system, url, [table]) as tables:
        assert await scalar(tables.engine, total_of(tables.table(table))) == 3


@pytest.mark.long_cases("postgresql")
async def test_a_version_with_more_dead_letters_is_not_read(system, url):
    await run(system, url, edited(1))
    faulty = edited(0)
    async with Projections(system, url, [faulty]) as tables:
        await tables.caught_up(faulty)
        with pytest.raises(Unavailable, match="dead letters"):
            await scalar(tables.engine, total_of(tables.table(faulty)))
        assert await ask(tables, "SELECT sum(total) FROM totals") == [(3,)]


@pytest.mark.long_cases("postgresql")
async def test_the_tables_of_a_projection_are_guarded_too(system, url, building):
    class Lines(Projection):
        lines = sa.Table("line", sa.MetaData(), sa.Column("total", sa.Integer))

        @on(Put)
        async def put(self, event: Put, db) -> None:
            await db.execute(total_of(self.lines))
            await db.execute(self.lines.insert().values(total=event.number))

    class Raised(Lines, name="lines", version=2): ...

    await run(system, url, Lines())
    building.clear()
    async with Projections(system, url, [Lines()]), Projections(system, url, [Raised()]) as tables:
        assert await scalar(tables.engine, total_of(tables.table(Raised.lines))) == 3
        with pytest.raises(Unavailable):
            await scalar(tables.engine, total_of(Raised.lines))
        row = mapped(Raised.lines)
        for query in (sa.select(row), sa.select(row.total), total_of(Raised.lines.alias())):
            with pytest.raises(Unavailable):
                await scalar(tables.engine, query)
        building.set()
        await tables.caught_up(Raised)
        assert await scalar(tables.engine, total_of(Raised.lines)) == 3


@pytest.mark.slow
@on_sqlite
async def test_a_new_node_is_ready_once_its_table_is_built(tmp_path, url, building):
    nodes = Nodes(f"sqlite:///{tmp_path}/pools.db", url)
    async with AsyncExitStack() as stack:
        await nodes.start("old", Occupancy)
        stack.push_async_callback(nodes.stop, "old")
        await nodes.check("old", Occupancy)
        building.clear()
        await nodes.start("new", Wider)
        stack.push_async_callback(nodes.stop, "new")
        await until(lambda: "its table occupancy" in (nodes.systems["new"].ready or ""))
        await until(lambda: nodes.systems["old"].ready is None)
        building.set()
        await until(lambda: nodes.systems["new"].ready is None)
        await nodes.check("new", Wider)


@pytest.mark.slow
@on_sqlite
async def test_a_node_without_shards_is_ready_while_the_shown_version_stands_in(tmp_path, url):
    """It builds nothing, so a deploy that begins with such nodes would never end."""
    journal = f"sqlite:///{tmp_path}/boxes.db"
    old = edited(1)
    new = edited(2)
    async with ActorSystem(journal, name="old", shards=2) as owner, Projections(owner, url, [old]) as old_tables:
        await owner.get(Box, "a").put(1)
        await old_tables.caught_up(old)
        async with ActorSystem(journal, name="new", owns=False) as front, Projections(front, url, [new]) as tables:
            await until(lambda: projector_of(tables, "totals")._source.is_run_by_a_node(1))
            await tables.problem(new)
            await until(lambda: front.ready is None)
            assert await scalar(tables.engine, total_of(tables.table(new))) == 1


@pytest.mark.long_cases("postgresql")
@pytest.mark.slow
async def test_a_node_that_defers_its_shards_builds_its_table(tmp_path, url):
    """Under ``actorkit node``, the application's start-up waits for readiness, and the shards wait for the start-up."""
    journal = f"sqlite:///{tmp_path}/boxes.db"
    old = edited(1)
    new = edited(2)
    async with ActorSystem(journal, name="old", shards=2) as owner, Projections(owner, url, [old]) as old_tables:
        for id in "abc":
            await owner.get(Box, id).put(1)
        await old_tables.caught_up(old)
        async with CommandSystem(journal, name="new") as starting:
            starting.set_starting(True)
            async with Projections(starting, url, [new]) as tables, asyncio.timeout(PATIENCE_S):
                await starting.wait_until_ready(unless=asyncio.Event())
                assert not starting.region.served_shards
                assert await scalar(tables.engine, total_of(tables.table(new))) == 6


# Replaced versions


async def test_a_replaced_version_has_no_lag_and_no_dead_letters(system, url):
    await run(system, url, edited(0))
    fixed = edited(1)
    async with Projections(system, url, [fixed]) as tables:
        await system.get(Box, "a").put(1)
        await tables.caught_up(fixed)
        old, new = await list_projections(tables.engine)
        assert old.state == "replaced"
        assert old.dead_letters == 0
        assert new.state == "complete"
        assert (await projection_lags(tables.engine, system.store))["totals", 1].records == 0
        assert await dead_letters(tables.engine) == []
        assert await resolve_dead_letters(tables.engine, None, "retry") == 0
        (database,) = await LagWatch(system.store, lambda: [tables.engine], MemberWatch(system.store).members).read()
        assert [each.status for each in database.projections] == ["replaced", "running"]


@on_sqlite
async def test_the_first_look_at_a_table_that_nobody_runs_says_so(url, monkeypatch):
    monkeypatch.setattr("actorkit._node.console.lag._PROBE_S", 0)
    clock = MovableClock()
    clock.skip(days=-1)
    async with ActorSystem("memory://", shards=2, entities=[Box], clock=clock) as system:
        tables = Projections(system, url, [edited(1)])
        await run(system, url, edited(1))
        await system.get(Box, "a").put(1)
        (database,) = await LagWatch(system.store, lambda: [tables.engine], MemberWatch(system.store).members).read()
        assert [each.status for each in database.projections] == ["not running"]
        assert "actorkit projection drop totals --version 1" in database.projections[0].explanation
        async with tables.engine.begin() as db:
            shown = (await db.execute(sa.select(STATE))).one()._asdict()
            await db.execute(sa.insert(STATE).values(shown | {"version": 2, "shown": False, "state": "filling"}))
        (database,) = await LagWatch(system.store, lambda: [tables.engine], MemberWatch(system.store).members).read()
        await tables.engine.dispose()
        assert [each.status for each in database.projections] == ["frozen", "not running"]


@on_sqlite
async def test_versions_that_are_never_shown_do_not_pile_up(system, url):
    await run(system, url, edited(1))
    for rate in ("a", "b", "c"):
        versions = await run(system, url, edited(rate), VERSIONS)
    assert versions == [(1,), (4,)]


@on_sqlite
async def test_a_rollback_keeps_the_version_that_was_shown_last(system, url):
    for rate in (1, 2, 1):
        await run(system, url, edited(rate))
    assert "replaced" in (await cli(url, "list")).output
    assert await run(system, url, edited(3), VERSIONS) == [(1,), (3,)]


async def test_a_version_that_a_separate_process_runs_stays(tmp_path, url):
    journal = f"sqlite:///{tmp_path}/boxes.db"
    async with ActorSystem(journal, shards=2, entities=[Box]) as system:
        await system.get(Box, "a").put(1)
    old = edited(1)
    async with Projections(journal, url, [old]) as tables:
        await run(journal, url, edited(2))
        await tables.caught_up(old)
        assert await run(journal, url, edited(3), VERSIONS) == [(1,), (2,), (3,)]
        assert (await list_projections(tables.engine))[0].state == "complete"
    assert await run(journal, url, edited(3), VERSIONS) == [(2,), (3,)]


@pytest.mark.parametrize(
    "statement",
    ["CREATE VIEW mine AS SELECT * FROM totals_1", 'CREATE TABLE mine (id TEXT REFERENCES "totals_1" (id))'],
)
async def test_a_version_on_which_an_object_of_the_users_depends_stays(system, url, statement):
    await run(system, url, edited(1), statement)
    for rate in (2, 3):
        await run(system, url, edited(rate))
    assert await run(system, url, edited(4), VERSIONS) == [(1,), (3,), (4,)]


@on_sqlite
async def test_the_log_and_the_list_name_the_cause_of_a_build_and_no_value(system, url):
    await run(system, url, edited(1))
    with capture_logs() as logs:
        await run(system, url, edited(86_753))
        await run(system, url, edited(86_753, has_note=True))
    value, column = (each["why"] for each in logs if each["event"] == "projection.builds_version")
    assert "the handler for trouble.box/trouble.put has changed" in value
    assert "rate in" in value
    assert "columns" in column
    listed = (await cli(url, "list")).output
    assert value in listed
    assert "86753" not in listed + repr(logs)


# Commits of other types


@on_sqlite
async def test_commits_of_other_types_cause_no_batch(url, monkeypatch):
    monkeypatch.setattr("actorkit.projection.running.projector._CHECK_S", 1e9)
    table = edited(1)
    rounds = []
    idle = Projector._idle

    async def counting(self):
        rounds.append(sum(cursor.position for cursor in self._cursors.values()))
        await idle(self)

    async def position_after_two_rounds():
        count = len(rounds)
        await until(lambda: len(rounds) >= count + 2)
        return rounds[-1]

    monkeypatch.setattr(Projector, "_idle", counting)
    async with ActorSystem("memory://", shards=1, entities=[Box, Pool]) as system:
        await system.served()
        async with Projections(system, url, [table]) as tables:
            before = await position_after_two_rounds()
            await system.get(Pool, "p").reserve(1)
            assert await position_after_two_rounds() == before
            await tables.caught_up(table, deadline_s=PATIENCE_S)
            await system.get(Box, "a").put(5)
            await until(lambda: scalar(tables.engine, total_of(tables.table(table))))


@pytest.mark.slow
@on_sqlite
async def test_a_reader_does_not_wait_for_another_node_to_pass_records_of_other_types(tmp_path, url, building):
    nodes = Nodes(f"sqlite:///{tmp_path}/pools.db", url)
    async with AsyncExitStack() as stack:
        for name in "ab":
            await nodes.start(name, Occupancy)
            stack.push_async_callback(nodes.stop, name)
        await nodes.check("a", Occupancy)
        region = nodes.systems["b"].region
        pool = next(id for id in nodes.held if region.shard_of(f"projected.pool/{id}").direct)
        shard = region.shard_of(f"projected.pool/{pool}")
        box = next(id for id in map(str, range(999)) if region.shard_of(f"trouble.box/{id}") is shard)
        building.clear()
        await nodes.systems["b"].get(Box, box).put(1)
        await nodes.tables["a"].reached(Occupancy, pool, deadline_s=PATIENCE_S)
