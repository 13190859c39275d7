"""Projections that only some nodes run, as in a rolling deploy."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

import actorkit
from actorkit import ActorSystem
from actorkit.cluster.member import Member, Status
from actorkit.ids import NodeId, shard_of
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, Table, key, on, projector
from actorkit.projection.event_sources import NodeShards
from actorkit.projection.stalls import Stalls
from actorkit.queries.projections import list_projections
from tests.projection.test_tables import Occupancy, Pool, Renamed, Reserved, Wider, rows
from tests.support.waiting import PATIENCE_S, until

SHARDS = 8
IDS = [next(f"p{n}" for n in range(999) if shard_of(f"projected.pool/p{n}", SHARDS) == s) for s in range(SHARDS)]
"""One entity of each shard."""


class InOrder(Projection, name="in_order", ordered=True):
    units = sa.Table("in_order", sa.MetaData(), sa.Column("pool", sa.Text))

    @on(Reserved)
    async def reserved(self, event, cause: Cause, db):
        await db.execute(self.units.insert().values(pool=cause.entity))


class Nodes:
    """The nodes of one cluster, and the units that they have confirmed."""

    def __init__(self, journal, url):
        self.journal = journal
        self.url = url
        self.systems = {}
        self.tables = {}
        self.stacks = {}
        self.held = Counter()

    async def start(self, name, *projections):
        stack = self.stacks[name] = AsyncExitStack()
        system = ActorSystem(self.journal, name=name, shards=SHARDS, entities=[Pool])
        self.systems[name] = await stack.enter_async_context(system)
        if projections:
            self.tables[name] = await stack.enter_async_context(Projections(system, self.url, projections))
        await system.served()

    async def stop(self, name):
        self.systems.pop(name, None)
        self.tables.pop(name, None)
        await self.stacks.pop(name).aclose()

    async def write(self, name):
        with actorkit.writes() as written:
            await asyncio.gather(*(self.systems[name].get(Pool, id).reserve(1) for id in IDS))
        self.held.update(IDS)
        return written.token

    async def check(self, name, table):
        """Write to every shard, and expect all of it in this node's version."""
        tables = self.tables[name]
        await tables.caught_up(table, await self.write(name), deadline_s=PATIENCE_S)
        found = await rows(tables, tables.table(table).name)
        assert {row["pool"]: row["held"] if table is Occupancy else row["doubled"] / 2 for row in found} == self.held


@pytest.fixture
async def nodes(tmp_path, url):
    nodes = Nodes(f"sqlite:///{tmp_path}/pools.db", url)
    yield nodes
    for name in [*nodes.stacks]:
        await nodes.stop(name)


@pytest.fixture
def impatient(monkeypatch):
    monkeypatch.setattr(projector, "_WATCH_S", 0.1)
    monkeypatch.setattr(projector, "_STALLED_S", 0.5)


on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.mark.slow
@pytest.mark.long_cases("sqlite")
async def test_both_versions_are_complete_in_a_rolling_deploy_and_the_view_switches_at_its_end(nodes):
    await nodes.start("old-1", Occupancy)
    await nodes.start("old-2", Occupancy)
    await nodes.check("old-1", Occupancy)
    await nodes.start("new-1", Wider)
    new = nodes.tables["new-1"]
    await nodes.check("new-1", Wider)
    await nodes.check("old-1", Occupancy)
    await nodes.stop("old-1")
    await nodes.start("new-2", Wider)
    await nodes.check("old-2", Occupancy)
    await nodes.check("new-2", Wider)

    async def waits_for_the_old_node():
        with pytest.raises(TimeoutError) as raised:
            await new.caught_up(Wider, deadline_s=0.5)
        return str(raised.value).endswith("version 2 is shown once it also runs on old-2.")

    await until(waits_for_the_old_node)
    await new.caught_up(Wider, "*", deadline_s=PATIENCE_S)
    assert await new.problem(Wider) == ""
    assert "held" in (await rows(new))[0]
    await nodes.stop("old-2")
    await new.caught_up(Wider, deadline_s=PATIENCE_S)
    assert {row["pool"]: row["doubled"] / 2 for row in await rows(new)} == nodes.held
    assert await new.problem(Wider) == ""


@on_sqlite
async def test_an_added_table_has_the_rows_of_nodes_without_it_and_they_do_not_delay_its_next_version(nodes):
    await nodes.start("without")
    await nodes.start("with", Occupancy)
    await nodes.check("with", Occupancy)
    await nodes.tables["with"].caught_up(Occupancy, deadline_s=PATIENCE_S)
    async with Projections(nodes.systems["with"], nodes.url, [Wider]) as wider:
        await wider.caught_up(Wider, deadline_s=PATIENCE_S)
        assert {row["pool"]: row["doubled"] / 2 for row in await rows(wider)} == nodes.held


@pytest.mark.slow
@on_sqlite
async def test_an_ordered_projection_runs_although_the_owner_of_the_first_shard_lacks_it(nodes):
    await nodes.start("a")
    await nodes.start("b")
    other = "a" if nodes.systems["b"].region.shards[0].belongs_here else "b"
    in_order = InOrder()
    await nodes.stop(other)
    await nodes.start(other, in_order)
    tables = nodes.tables[other]
    await tables.caught_up(in_order, await nodes.write("a"), deadline_s=PATIENCE_S)
    assert not nodes.systems[other].region.shards[0].belongs_here
    assert Counter(row["pool"] for row in await rows(tables, "in_order")) == nodes.held


@pytest.mark.slow
@on_sqlite
async def test_each_shard_has_one_projector_and_nodes_that_all_run_a_version_read_only_their_own(nodes):
    for name in "cab":
        await nodes.start(name)
    systems = [nodes.systems[name] for name in "abc"]
    a, b, c = (NodeShards(system, "occupancy", 1, covers=True) for system in systems)
    a.open()
    b.open()
    await until(lambda: sorted([*a.shards(), *b.shards()]) == [*range(SHARDS)])
    c.open()
    c.open()
    c.close()

    def own():
        return [[shard.number for shard in system.region.shards if shard.belongs_here] for system in systems]

    await until(lambda: [a.shards(), b.shards(), c.shards()] == own())
    assert a.mark() == a.mark()
    a.close()
    b.close()
    await until(lambda: c.shards() == [*range(SHARDS)])


@pytest.mark.slow
@on_sqlite
async def test_a_sink_delivers_only_its_own_shards_and_names_the_nodes_that_lack_it(nodes, impatient):
    delivered = []

    class Hook(AtLeastOnce, name="deploys_hook", everything=True):
        @on(Reserved)
        async def reserved(self, event, cause: Cause):
            delivered.append(cause.entity)

    await nodes.start("without")
    await nodes.start("with")
    await nodes.write("with")
    system = nodes.systems["with"]
    own = {IDS[shard.number] for shard in system.region.served_shards}
    with capture_logs() as logs:
        async with Projections(system, nodes.url, [Hook()]):
            (warning, *_) = await until(lambda: [each for each in logs if each["event"] == "projection.unattended"])
            await until(lambda: own <= set(delivered))
    assert warning["nodes"] == ["without"]
    assert set(delivered) == own


@pytest.mark.slow
@on_sqlite
@pytest.mark.parametrize("projection", [Occupancy, InOrder()], ids=["table", "ordered"])
async def test_a_node_with_another_database_is_reported_until_it_uses_the_same(nodes, impatient, tmp_path, projection):
    await nodes.start("a")
    await nodes.start("b")
    # Only the owner of the first shard runs an ordered projection.
    stray, name = "ab" if nodes.systems["a"].region.shards[0].belongs_here else "ba"
    async with Projections(nodes.systems[name], nodes.url, [projection]) as tables:

        async def reports():
            (row,) = await list_projections(tables.engine)
            lag_s = REGISTRY.get_sample_value("actorkit_projection_lag_seconds", {"projection": row.name})
            return [await tables.problem(projection), row.problem], lag_s

        async def is_reported():
            await nodes.write(name)  # Each node projects the other's shards until it has heard of its projection.
            texts, lag_s = await reports()
            return all(f"events of {stray} into this database" in text for text in texts) and lag_s > 2

        async def is_healthy():
            return await reports() == (["", ""], 0)

        async with Projections(nodes.systems[stray], f"sqlite:///{tmp_path}/stray.db", [projection]):
            await until(is_reported)
            token = await nodes.write(name)
            with pytest.raises(TimeoutError, match="with this database"):
                await tables.caught_up(projection, token, deadline_s=2)
            with pytest.raises(TimeoutError, match=f"events of {stray} into this database"):
                await tables.caught_up(projection, deadline_s=0.1)
        async with Projections(nodes.systems[stray], nodes.url, [projection]):
            await tables.caught_up(projection, token, deadline_s=PATIENCE_S)
            await until(is_healthy)


def test_only_a_node_whose_cursors_all_rest_behind_the_journal_is_stalled():
    stalls = Stalls(60)
    others = {"idle": [0], "busy": [1, 2], "stalled": [3, 4], "late": [5]}
    heads = {0: 7, 1: 900, 2: 900, 3: 5, 4: 1}
    assert stalls.update(others, heads, {0: 7, 1: 10, 3: 5}, 0) == []
    assert stalls.update(others, heads | {5: 1}, {0: 7, 1: 20, 3: 5}, 59) == []
    assert stalls.update(others, heads | {5: 1}, {0: 7, 1: 20, 3: 5}, 60) == ["stalled"]
    assert stalls.update(others, heads | {5: 1}, {0: 7, 1: 30, 3: 5, 4: 1}, 119) == ["late"]
    assert stalls.update({}, {}, {}, 120) == []
    assert stalls.update(others, heads | {5: 1}, {}, 200) == []


@pytest.mark.slow
@on_sqlite
async def test_old_code_does_not_skip_the_new_events_of_a_node_that_is_still_starting(nodes, impatient):
    class Before(Table, name="occupancy"):
        pool: str = key()
        name: str = ""

        @on(Reserved)
        def reserved(self, event: Reserved) -> None: ...

    class After(Table, name="occupancy"):
        pool: str = key()
        name: str = ""

        @on(Renamed)
        def renamed(self, event: Renamed) -> None:
            self.name = event.name

    await nodes.start("old", Before)
    await nodes.start("new")
    old, new = nodes.systems.values()
    moved, kept = (IDS[next(s.number for s in each.region.shards if s.belongs_here)] for each in (new, old))
    await new.get(Pool, moved).rename("renamed")
    for _ in range(2):  # The second batch began after the new event was stored.
        await old.get(Pool, kept).reserve(1)
        await nodes.tables["old"].reached(Before, kept, deadline_s=PATIENCE_S)
    with capture_logs() as logs:
        await until(lambda: any(each["event"] == "projection.unattended" and each["nodes"] == ["new"] for each in logs))
    async with Projections(new, nodes.url, [After]) as tables:
        await tables.reached(After, moved, deadline_s=PATIENCE_S)
        assert {row["pool"]: row["name"] for row in await rows(tables)} == {moved: "renamed", kept: ""}
    await old.get(Pool, moved).reserve(1)
    await nodes.tables["old"].reached(Before, moved, deadline_s=PATIENCE_S)


@pytest.mark.slow
@on_sqlite
async def test_a_version_that_fails_reports_it_while_the_old_nodes_still_run(nodes):
    class Failing(Table, name="occupancy", version=2):
        pool: str = key()

        @on(Reserved)
        def reserved(self, event: Reserved) -> None:
            raise ValueError("a bug in the new release")

    await nodes.start("old", Occupancy)
    await nodes.check("old", Occupancy)
    await nodes.start("new", Failing)

    async def problems():
        return [row.problem for row in await list_projections(nodes.tables["new"].engine) if "dead" in row.problem]

    (problem,) = await until(problems)
    assert problem.startswith("it is not shown because it has more dead letters")


@pytest.mark.parametrize("reached", ["a", "b"])
def test_a_node_that_cannot_join_leaves_no_shard_without_a_projector(reached):
    def source(name):
        members = {
            other: Member(
                NodeId(other, ""),
                other,
                Status.JOINING if other == "stuck" else Status.UP,
                number=number,
                reachable="stuck" not in (name, other) or reached in (name, other),
            )
            for number, other in enumerate(["old", "a", "b", "stuck"])
        }
        versions = [(members[other], "1" if other == "old" else "2") for other in members if other != name]
        cluster = SimpleNamespace(myself=members[name], members=[*members.values()], others_with=lambda _: versions)
        shards = [SimpleNamespace(number=number, owner="old", belongs_to="old") for number in range(SHARDS)]
        region = SimpleNamespace(shards=shards, served_shards=[], services=SimpleNamespace(provided=lambda _: cluster))
        return NodeShards(SimpleNamespace(store=None, region=region), "occupancy", 2, covers=True)

    assert sorted([*source("a").shards(), *source("b").shards()]) == [*range(SHARDS)]
