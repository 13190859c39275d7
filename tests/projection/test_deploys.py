"""Projections that only some nodes run, as in a rolling deploy."""

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from prometheus_client import REGISTRY
from structlog.testing import capture_logs

from actorkit._base.ids import NodeId
from actorkit._node.admin.projections import list_projections, set_paused
from actorkit.cluster.member import Member, Status
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, ProjectionStopped, Table, key, on
from actorkit.projection.database.engine import engine_of
from actorkit.projection.database.kept import STATE
from actorkit.projection.logs import event_sources
from actorkit.projection.logs.event_sources import NodeShards
from actorkit.projection.logs.reading import ShardReader
from actorkit.projection.running import projector
from actorkit.projection.tools.sinks import copy_place
from tests.projection.kit import change_record, projector_of, records_in
from tests.projection.nodes import IDS, SHARDS, Nodes
from tests.projection.pools import Occupancy, Pool, Renamed, Reserved, Wider, rows
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.thorough


class InOrder(Projection, name="in_order", ordered=True):
    units = sa.Table("in_order", sa.MetaData(), sa.Column("pool", sa.Text))

    @on(Reserved)
    async def reserved(self, event, cause: Cause, db):
        await db.execute(self.units.insert().values(pool=cause.entity))


class Sink(AtLeastOnce, name="deploys_sink", everything=True):
    @on(Reserved)
    async def reserved(self, event): ...


@pytest.fixture
async def nodes(tmp_path, url):
    nodes = Nodes(f"sqlite:///{tmp_path}/pools.db", url)
    yield nodes
    for name in [*nodes.stacks]:
        await nodes.stop(name)


on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.mark.slow
@pytest.mark.heavy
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
async def test_a_sink_delivers_only_its_own_shards_and_names_the_nodes_that_lack_it(nodes, monkeypatch):
    delivered = []

    class Hook(AtLeastOnce, name="deploys_hook", everything=True):
        @on(Reserved)
        async def reserved(self, event, cause: Cause):
            delivered.append(cause.entity)

    monkeypatch.setattr(projector, "_UNATTENDED_CHECKS", 2)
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
@pytest.mark.heavy
async def test_nodes_with_different_databases_report_it_until_they_use_the_same(nodes, monkeypatch, tmp_path):
    monkeypatch.setattr(projector, "_SPLIT_CHECKS", 1)
    declared = [Occupancy, InOrder(), Sink()]
    await nodes.start("a", *declared)
    await nodes.start("stray")
    tables = nodes.tables["a"]

    async def reports(tables):
        stored = [row.problem for row in await list_projections(tables.engine)]
        return stored + [await tables.problem(each) for each in declared]

    async def are_reported():
        here = ["another database on stray" in text for text in await reports(tables)]
        there = ["another database on a" in text for text in await reports(stray)]
        return all(here + there)

    async def is_healthy():
        return not any(await reports(tables))

    labels = {"projection": "occupancy", "reason": "other_database"}
    async with Projections(nodes.systems["stray"], f"sqlite:///{tmp_path}/stray.db", declared) as stray:
        await until(are_reported)
        assert REGISTRY.get_sample_value("actorkit_projection_stopped", labels) == 1
        token = await nodes.write("a")
        with pytest.raises(ProjectionStopped, match="another database on stray"):
            await tables.caught_up(Occupancy, deadline_s=PATIENCE_S)
        with pytest.raises(TimeoutError):
            await tables.caught_up(Occupancy, token, deadline_s=0.5)
    async with Projections(nodes.systems["stray"], nodes.url, declared):
        await until(is_healthy)
        await tables.caught_up(Occupancy, token, deadline_s=PATIENCE_S)
        assert {row["pool"]: row["held"] for row in await rows(tables)} == nodes.held
        assert REGISTRY.get_sample_value("actorkit_projection_stopped", labels) == 0


@pytest.mark.parametrize(
    ("entries", "owns", "is_other"),
    [
        ("2:here", True, False),
        ("2:there", True, True),
        ("2:there", False, False),
        ("2:", True, False),
        ("1:there", True, False),
        ("1:here 2:there", True, True),
        ("2:there 2:here", True, False),
        ("", True, False),
    ],
)
def test_only_an_owner_that_runs_the_same_version_elsewhere_has_another_database(entries, owns, is_other):
    other = SimpleNamespace(node=NodeId("other", ""), owns=owns)
    cluster = SimpleNamespace(facts={}, on_heartbeat=[], look=lambda: None, others_with=lambda _: [(other, entries)])
    region = SimpleNamespace(services=SimpleNamespace(provided=lambda _: cluster))
    source = NodeShards(SimpleNamespace(store=None, region=region), "occupancy", 2, covers=True)
    source.open()
    assert source.nodes_with_other_database() == []
    source.set_database("here")
    assert source.nodes_with_other_database() == (["other"] if is_other else [])
    source.close()
    assert cluster.facts == {"projection.occupancy": ""}


async def test_a_database_keeps_its_id_but_a_copy_and_the_row_of_an_earlier_release_get_new_ones(nodes, tmp_path):
    async def id_in(engine):
        (record,) = await records_in(engine)
        return record.database

    await nodes.start("a", Sink())
    engine = nodes.tables["a"].engine
    first = await id_in(engine)
    await set_paused(engine, "deploys_sink", 1, paused=False)
    assert await id_in(engine) == first
    copy = engine_of(f"sqlite:///{tmp_path}/copy.db")
    try:
        await copy_place(engine, copy, "deploys_sink", 1)
        assert await id_in(copy) not in ("", first)
    finally:
        await copy.dispose()
    await nodes.stop("a")
    async with engine.begin() as db:
        await db.execute(sa.update(STATE).values(events=["projected.pool/Reserved"], record=None))
    await engine.dispose()
    await nodes.start("b", Sink())
    assert await until(lambda: id_in(nodes.tables["b"].engine)) != first


async def test_a_check_keeps_the_events_and_the_id_that_another_node_has_registered_meanwhile(nodes):
    await nodes.start("a", Occupancy)
    tables = nodes.tables["a"]
    await tables.caught_up(Occupancy, deadline_s=PATIENCE_S)
    (earlier,) = await records_in(tables.engine)
    database = earlier.database
    earlier.database = ""
    await change_record(tables.engine, lambda stored: stored.handled.add("projected.pool/Added"))
    await projector_of(tables, "occupancy").health._register(earlier)
    (record,) = await records_in(tables.engine)
    assert record.handled == earlier.handled | {"projected.pool/Added"}
    assert record.database == database


async def stall_a_read_of_all_shards(monkeypatch, may_read):
    read = ShardReader.next
    has_begun = asyncio.Event()

    async def read_late(self, shards, cursors):
        if len(shards) == SHARDS:
            has_begun.set()
            await may_read.wait()
        return await read(self, shards, cursors)

    monkeypatch.setattr(ShardReader, "next", read_late)
    await until(has_begun.is_set)


@pytest.mark.slow
@on_sqlite
@pytest.mark.heavy_cases("prompt read-*")
@pytest.mark.parametrize("is_read_slow", [False, True], ids=["prompt read", "read that outlasts the hand-off"])
async def test_old_code_does_not_skip_the_new_events_of_a_node_that_is_still_starting(nodes, monkeypatch, is_read_slow):
    def table_of(*, handles_renames):
        class Names(Table, name="occupancy"):
            pool: str = key()
            name: str = ""

            @on(Reserved)
            def reserved(self, event: Reserved) -> None: ...

            if handles_renames:

                @on(Renamed)
                def renamed(self, event: Renamed) -> None:
                    self.name = event.name

        return Names

    before = table_of(handles_renames=False)
    after = table_of(handles_renames=True)
    monkeypatch.setattr(projector, "_UNATTENDED_CHECKS", 1)
    monkeypatch.setattr(event_sources, "_STARTING_S", 1e6)
    await nodes.start("old", before)
    may_read = asyncio.Event()
    if is_read_slow:
        await stall_a_read_of_all_shards(monkeypatch, may_read)
    await nodes.start("new")
    old, new = nodes.systems.values()
    moved, kept = (IDS[next(s.number for s in each.region.shards if s.belongs_here)] for each in (new, old))
    await new.get(Pool, moved).rename("renamed")
    may_read.set()
    for _ in range(2):  # The second batch began after the new event was stored.
        await old.get(Pool, kept).reserve(1)
        await nodes.tables["old"].reached(before, kept, deadline_s=PATIENCE_S)
    with capture_logs() as logs:
        await until(lambda: any(each["event"] == "projection.unattended" and each["nodes"] == ["new"] for each in logs))
    async with Projections(new, nodes.url, [after]) as tables:
        await tables.reached(after, moved, deadline_s=PATIENCE_S)
        assert {row["pool"]: row["name"] for row in await rows(tables)} == {moved: "renamed", kept: ""}
    await old.get(Pool, moved).reserve(1)
    await nodes.tables["old"].reached(before, moved, deadline_s=PATIENCE_S)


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
