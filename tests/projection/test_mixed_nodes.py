"""A table is complete or says why not, and its view suits the oldest running release, whichever nodes run it."""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from msgspec.structs import replace
from prometheus_client import REGISTRY

from actorkit import ActorSystem
from actorkit._base.ids import NodeId
from actorkit.cluster.member import Member, Status
from actorkit.projection import AtLeastOnce, Cause, Projection, Projections, on
from actorkit.projection.logs import event_sources
from actorkit.projection.logs.event_sources import NodeShards
from actorkit.projection.running import projector, showing
from tests.projection.kit import cli, run
from tests.projection.nodes import IDS, Nodes
from tests.projection.pools import Occupancy, Pool, Renamed, Reserved, Wider, rows
from tests.support.waiting import PATIENCE_S, until

pytestmark = pytest.mark.thorough
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture
async def nodes(tmp_path, url, monkeypatch):
    monkeypatch.setattr(projector, "_CHECK_S", 0.2)
    monkeypatch.setattr(event_sources, "_STARTING_S", 1e6)
    monkeypatch.setattr(event_sources, "_RETURN_S", 1e6)
    nodes = Nodes(f"sqlite:///{tmp_path}/pools.db", url)
    yield nodes
    for name in [*nodes.stacks]:
        await nodes.stop(name)


def lag_s(name):
    return REGISTRY.get_sample_value("actorkit_projection_lag_seconds", {"projection": name})


async def shows(tables, version):
    async with tables.engine.connect() as db:
        return await db.scalar(sa.text("SELECT version FROM actorkit_projection WHERE shown")) == version


def log_of(event, ordered):
    class Log(Projection, name="log", ordered=ordered):
        log = sa.Table("log", sa.MetaData(), sa.Column("pool", sa.Text))

        @on(event)
        async def add(self, event, cause: Cause, db):
            await db.execute(self.log.insert().values(pool=cause.entity))

    return Log()


def entity_of(system):
    return IDS[next(shard.number for shard in system.region.shards if shard.belongs_here)]


@on_sqlite
async def test_the_shards_of_a_node_without_projections_are_reported_and_then_covered(nodes, monkeypatch):
    await nodes.start("web", Occupancy)
    await nodes.start("plain")
    await nodes.write("web")
    tables = nodes.tables["web"]
    assert "plain" in await until(lambda: tables.problem(Occupancy))
    await until(lambda: lag_s("occupancy") > 0.5)
    monkeypatch.setattr(event_sources, "_STARTING_S", 0)
    await nodes.check("web", Occupancy)
    await until(lambda: lag_s("occupancy") == 0)
    assert await tables.problem(Occupancy) == ""


@on_sqlite
@pytest.mark.parametrize("owns", [True, False], ids=["a sink", "a table on a node without shards"])
async def test_shards_that_cannot_be_covered_are_reported_until_a_process_takes_them(nodes, owns):
    class Sink(AtLeastOnce, name="log", everything=True):
        @on(Reserved)
        async def reserved(self, event): ...

    declared = {True: Sink(), False: log_of(Reserved, ordered=True)}[owns]
    await nodes.start("plain")
    async with ActorSystem(nodes.journal, owns=owns) as system, Projections(system, nodes.url, [declared]) as tables:
        await nodes.write("plain")
        assert "plain" in await until(lambda: tables.problem(declared))
        assert lag_s("log") > 0
        async with Projections(nodes.journal, nodes.url, [declared]):
            await until(lambda: lag_s("log") == 0)
            assert await tables.problem(declared) == ""


@on_sqlite
async def test_an_ordered_projection_leaves_a_new_event_to_the_node_that_is_starting(nodes):
    before = log_of(Reserved, ordered=True)
    await nodes.start("old", before)
    await nodes.start("new")
    assert nodes.systems["old"].region.shards[0].belongs_here
    system = nodes.systems["new"]
    id = entity_of(system)
    await system.get(Pool, id).rename("renamed")

    async def has_met_the_event():
        async with nodes.tables["old"].engine.connect() as db:
            passed = await db.scalar(sa.text("SELECT sum(position) FROM actorkit_cursor"))
        return passed or await nodes.tables["old"].problem(before)

    await until(has_met_the_event)
    after = log_of(Renamed, ordered=True)
    async with Projections(system, nodes.url, [after]) as tables:
        await nodes.stop("old")
        await tables.reached(after, id, deadline_s=PATIENCE_S)
        assert await rows(tables, "log") == [{"pool": id}]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.long_cases("sqlite*")
async def test_a_release_that_opens_its_projections_too_late_reports_the_skipped_events(nodes, monkeypatch, ordered):
    monkeypatch.setattr(event_sources, "_STARTING_S", 0)
    before = log_of(Reserved, ordered)
    await nodes.start("old", before)
    await nodes.start("new")
    system = nodes.systems["new"]
    id = entity_of(system)
    await system.get(Pool, id).rename("renamed")
    await nodes.tables["old"].reached(before, id, deadline_s=PATIENCE_S)
    assert await nodes.tables["old"].problem(before) == ""
    await nodes.stop("old")
    after = log_of(Renamed, ordered)
    async with Projections(system, nodes.url, [after]) as tables:
        assert "projected.renamed" in await tables.problem(after)
        labels = {"projection": "log", "reason": "skipped_events"}
        assert REGISTRY.get_sample_value("actorkit_projection_stopped", labels) == 1
        assert (await cli(nodes.url, "rebuild", "log")).exit_code == 0
        assert await until(lambda: rows(tables, "log")) == [{"pool": id}]
        assert await tables.problem(after) == ""


@pytest.mark.heavy_cases("sqlite")
async def test_the_view_comes_back_in_a_rollback_and_switches_again_in_the_next_deploy(nodes):
    await nodes.start("old", Occupancy)
    await nodes.start("new", Wider)
    new = nodes.tables["new"]
    for _ in range(2):
        await nodes.stop("old")
        await nodes.check("new", Wider)
        await new.caught_up(Wider, deadline_s=PATIENCE_S)
        assert await shows(new, 2)
        await nodes.start("old", Occupancy)
        await until(lambda: shows(new, 1))
        assert await new.problem(Wider) == ""
        assert {row["pool"]: row["held"] for row in await rows(new)} == nodes.held


@on_sqlite
async def test_a_view_that_cannot_come_back_is_reported_and_does_not_stop_the_rollback(url):
    async with ActorSystem("memory://", shards=2) as system:
        await run(system, url, Occupancy)
        await run(system, url, Wider, "CREATE VIEW report AS SELECT doubled FROM occupancy")
        async with Projections(system, url, [Occupancy]) as tables:
            await tables.caught_up(Occupancy, deadline_s=PATIENCE_S)
            assert "report" in await tables.problem(Occupancy)


@on_sqlite
async def test_a_separate_process_keeps_its_view_until_it_has_ended(nodes, monkeypatch):
    monkeypatch.setattr(showing, "_LOOK_S", 0)
    monkeypatch.setattr(showing, "_REPEAT_S", 0)
    await nodes.start("old", Occupancy)
    old = nodes.tables["old"]
    async with Projections(nodes.journal, nodes.url, [Wider]) as separate:
        for _ in range(20):
            await separate.caught_up(Wider, deadline_s=PATIENCE_S)
            assert await old.problem(Occupancy) == ""
            assert await shows(old, 2)
    monkeypatch.setattr(showing, "_SILENT_LOOKS", 2)
    await until(lambda: shows(old, 1))


@pytest.mark.parametrize(
    ("status", "entries", "is_awaited"),
    [(Status.UP, "1:db", True), (Status.LEAVING, "1:db", False), (Status.UP, "", False), (Status.UP, "2:db", False)],
)
def test_the_switch_waits_for_an_old_node_that_has_vanished_without_leaving(monkeypatch, status, entries, is_awaited):
    myself = Member(NodeId("new", ""), "new", Status.UP, number=2)
    old = Member(NodeId("old", ""), "old", Status.UP, number=1)
    cluster = SimpleNamespace(myself=myself, facts={}, on_heartbeat=[], joining_state="", look=lambda: None)
    region = SimpleNamespace(services=SimpleNamespace(provided=lambda _: cluster))
    source = NodeShards(SimpleNamespace(store=None, region=region), "occupancy", 2, covers=True)
    source.open()
    for listed in ([(old, "1:db")], [(replace(old, status=status), entries)], []):
        cluster.members = [myself, *(member for member, _ in listed)]
        cluster.others_with = {"projection.occupancy": listed}.get
        cluster.on_heartbeat[0]()
    assert ("old" in source.awaited()) == is_awaited
    monkeypatch.setattr(event_sources, "_RETURN_S", 0)
    assert source.awaited() == ""


@on_sqlite
async def test_a_separate_process_that_passes_an_event_of_a_later_release_leaves_a_report(nodes, monkeypatch):
    await nodes.start("new")
    await nodes.systems["new"].get(Pool, "p").rename("renamed")
    with monkeypatch.context() as patch:
        patch.delitem(Pool.entity_type.codec.by_name, Renamed.event_name)
        await run(nodes.journal, nodes.url, log_of(Reserved, ordered=False))
    after = log_of(Renamed, ordered=False)
    async with Projections(nodes.journal, nodes.url, [after]) as tables:
        assert "rebuild" in await tables.problem(after)


@pytest.mark.mutation
def test_a_mutation_that_forgets_a_paused_node_is_caught(monkeypatch):
    monkeypatch.setattr(NodeShards, "_note_earlier_nodes", lambda self: None)
    with pytest.raises(AssertionError):
        test_the_switch_waits_for_an_old_node_that_has_vanished_without_leaving(monkeypatch, Status.UP, "1:db", True)


@pytest.mark.mutation
@on_sqlite
async def test_a_mutation_that_never_covers_a_node_without_projections_is_caught(nodes, monkeypatch):
    monkeypatch.setattr(event_sources, "_STARTING_S", 0)
    await nodes.start("web", Occupancy)
    await nodes.start("plain")
    await nodes.check("web", Occupancy)
    monkeypatch.setattr(NodeShards, "_starting", NodeShards._unlisted)
    monkeypatch.setattr("tests.projection.nodes.PATIENCE_S", 1)
    with pytest.raises(TimeoutError, match="has not processed the writes"):
        await nodes.check("web", Occupancy)
