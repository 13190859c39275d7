"""A projection keeps its place through a copy, and notices a restore whatever retention has removed since."""

import json
import shutil
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from actorkit._node.admin.projections import list_projections
from actorkit.journal.archive import archive_journal
from actorkit.journal.tools.comparing import lost_records
from actorkit.journal.tools.copying import copy_journal
from actorkit.journal.urls import journal_from_url
from actorkit.projection import Projections, ProjectionStopped
from actorkit.projection.tools.verifying import verify_table
from tests.projection.hooks import Hook, follow
from tests.replication.kit import cli
from tests.sharding.retention.kit import Notebook, Sizes
from tests.sharding.retention.loops import OrderedSearch
from tests.sharding.retention.shop import Shop, chore, opened
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def shop(tmp_path):
    return Shop(tmp_path)


async def live(shop, steps, *, url=None, expires=False):
    """Starts a node. A letter is a note, and a dot is a run that retention will remove."""
    async with shop.node(url) as system:
        await system.served()
        for step in steps:
            if step == ".":
                await system.get(chore, f"r{(await system.store.status())[0].head}")()
            else:
                await system.get(Notebook, step.lower()).note(step)
        if expires:
            shop.clock.skip(days=2)
            await system.retention.sweep()


async def copy(source, to):
    target = journal_from_url(to)
    async with opened(source) as store:
        try:
            assert await copy_journal(store, target, in_use=False, progress=lambda *_: None)
        finally:
            await target.close()


def execute(file, statement):
    with closing(sqlite3.connect(file)) as db, db:
        return db.execute(statement).fetchall()


async def restore(shop, how):
    """Returns the URL of the replaced journal."""
    replaced = shutil.copy(shop.file, shop.directory / "replaced.db")
    if how == "command":
        assert (await cli("journal", "restore", shop.url, str(shop.directory / "backup.db"))).exit_code == 0
    else:
        shutil.copy(shop.directory / "backup.db", shop.file)
    return f"sqlite:///{replaced}"


def as_release_0_2_stores_it(shop):
    execute(shop.directory / "tables.db", "UPDATE actorkit_cursor SET mover = '0123456789abcdef'")


slow = pytest.mark.slow


@pytest.mark.verifies("P23")
@pytest.mark.parametrize(
    ("how", "lost", "since", "projection"),
    [
        ("command", "aaa", ".....a", Sizes),
        pytest.param("command", "..", "....", Sizes, marks=slow),
        pytest.param("command", "aa.", ".....", OrderedSearch(), marks=slow),
        pytest.param("snapshot", "aa.", ".....", Sizes, marks=slow, id="a consumed event is in a gap"),
        pytest.param("snapshot", "aa.", ".....", OrderedSearch(), marks=slow),
        pytest.param("snapshot", "..", "a....", Hook(), marks=slow, id="a new event is behind the cursor"),
        pytest.param("0.2.0", "aaa", ".....a", Sizes, marks=slow),
    ],
)
async def test_a_restore_is_noticed_after_retention_has_removed_the_cursors_record(shop, how, lost, since, projection):
    await live(shop, "a")
    shop.back_up()
    await live(shop, lost)
    await follow(shop, projection)
    if how == "0.2.0":
        as_release_0_2_stores_it(shop)
    old = await restore(shop, "snapshot" if how == "snapshot" else "command")
    await live(shop, since, expires=True)
    async with opened(old) as former, opened(shop.url) as current:
        records = [each async for each in lost_records(former, current)]
        assert [each.position for each in records] == [*range(2, (await former.status())[0].head + 1)]
        if projection is Sizes:
            engine = Projections(shop.url, shop.tables, []).engine
            faults = (await verify_table(current, engine, Sizes, lambda *_: None, delay_max_s=0))[2]
            await engine.dispose()
            assert "restored" in faults[0]
    with pytest.raises(ProjectionStopped, match="restored"):
        await follow(shop, projection)


@pytest.mark.heavy
@slow
@settings(max_examples=6, deadline=None)
@given(
    lost=st.text("ab..", max_size=3), since=st.text("ab...", max_size=5), how=st.sampled_from(["command", "snapshot"])
)
@example(lost="", since="..", how="command")
async def test_after_a_restore_a_table_is_right_or_stopped(tmp_path_factory, lost, since, how):
    shop = Shop(tmp_path_factory.mktemp("restore"))
    await live(shop, "a.")
    shop.back_up()
    await live(shop, lost)
    await follow(shop, Sizes)
    await restore(shop, how)
    await live(shop, since, expires=True)
    try:
        rows = await follow(shop, Sizes)
    except ProjectionStopped:
        assert lost
    else:
        assert rows == {id: ("a" + since).count(id) for id in "ab" if id in "a" + since}


@slow
async def test_a_cursor_of_release_0_2_passes_retention_and_gains_its_evidence(shop):
    await live(shop, "a..")
    await follow(shop, Sizes)
    as_release_0_2_stores_it(shop)
    old = shop.back_up()
    await live(shop, "b", expires=True)
    assert await follow(shop, Sizes) == {"a": 1, "b": 1}
    assert "/" in execute(shop.directory / "tables.db", "SELECT mover FROM actorkit_cursor")[0][0]
    result = await cli("journal", "diff", old, shop.url)
    assert result.stdout == ""
    assert "No record was lost of those that can be compared.\nnot compared" in result.stderr


@pytest.mark.heavy_cases("postgresql")
@pytest.mark.verifies("P23")
@slow
@pytest.mark.parametrize("engine", ["sqlite", "postgresql"])
async def test_a_sink_keeps_its_place_through_two_copies_and_a_move_of_its_database(shop, engine, request):
    there, back = f"sqlite:///{shop.directory}/there.db", f"sqlite:///{shop.directory}/back.db"
    tables = f"sqlite:///{shop.directory}/moved.db"
    if engine == "postgresql":
        server = request.getfixturevalue("postgres")
        there = f"{server.url}&schema={server.new_schema()}"
        server.make_database(name := f"reports_{server.new_schema()}")
        tables = server.url.replace("/postgres?", f"/{name}?")
    hook = Hook()
    hook.failing = {"b"}
    await live(shop, "ab.", expires=True)
    await follow(shop, hook)
    await copy(shop.url, there)
    await live(shop, "A", url=there)
    move = "projection", "copy", "history_hook", "--database", shop.tables, "--to", tables
    assert (await cli(*move)).exit_code == 0
    assert "already has a projection" in (await cli(*move)).output
    await follow(shop, hook, url=there, tables=tables)
    await copy(there, back)
    await live(shop, "a", url=back)
    hook.failing = set()
    async with Projections(back, tables, [hook]) as sinks:
        await sinks.caught_up(hook)
        assert await sinks.problem(hook, deadline_s=30) == ""
    assert sorted(hook.sent) == [("a/1", "a"), ("a/2", "A"), ("a/3", "a"), ("b/1", "b")]
    lost = (await cli("journal", "diff", back, shop.url)).stdout
    assert [json.loads(line)["version"] for line in lost.splitlines()] == [2, 3]


@slow
async def test_a_copy_without_the_identity_is_recognized_by_its_records(shop):
    await live(shop, "ab")
    await follow(shop, Sizes)
    await copy(shop.url, url := f"sqlite:///{shop.directory}/copy.db")
    execute(shop.directory / "copy.db", "DELETE FROM meta WHERE name = 'identity'")
    await live(shop, "a", url=url)
    await live(shop, "abab", url=(other := f"sqlite:///{shop.directory}/other.db"))
    with pytest.raises(ProjectionStopped, match="another journal"):
        await follow(shop, Sizes, url=other)
    assert await follow(shop, Sizes, url=url) == {"a": 2, "b": 1}


async def test_after_a_restore_a_sink_delivers_only_the_events_since_the_backup(shop):
    hook = Hook()
    await live(shop, "a.bc")
    since = datetime.now(UTC).isoformat()
    shop.back_up()
    await live(shop, "aA")
    hook.failing = {"A", "c"}
    await follow(shop, hook)
    await restore(shop, "command")
    await live(shop, "AB", expires=True)
    with pytest.raises(ProjectionStopped, match="--since TIME"):
        await follow(shop, hook)
    rebuild = "projection", "rebuild", "history_hook", "--yes", "--database", shop.tables, "--journal", shop.url
    assert "UTC offset" in (await cli(*rebuild, "--since", "2026-01-01")).output
    assert (await cli(*rebuild, "--since", since)).exit_code == 0
    # A later time skips nothing.
    assert (await cli(*rebuild, "--since", "2999-01-01T00:00Z")).exit_code == 0
    hook.sent, hook.failing = [], set()
    async with Projections(shop.url, shop.tables, [hook]) as sinks:
        await sinks.caught_up(hook)
        assert await sinks.problem(hook, deadline_s=30) == ""
    assert sorted(hook.sent) == [("a/2", "A"), ("b/2", "B"), ("c/1", "c")]


@pytest.mark.parametrize("how", ["command", "snapshot"])
async def test_a_late_time_skips_no_event_that_was_stored_after_a_restore(shop, how):
    hook = Hook()
    await live(shop, "a")
    shop.back_up()
    await live(shop, "aa")
    await follow(shop, hook)
    await restore(shop, how)
    await live(shop, "AAA")
    rebuild = "projection", "rebuild", "history_hook", "--yes", "--database", shop.tables, "--journal", shop.url
    assert (await cli(*rebuild, "--since", "2999-01-01T00:00Z")).exit_code == 0
    await follow(shop, hook)
    assert hook.sent[3:] == [("a/2", "A"), ("a/3", "A"), ("a/4", "A")]
    assert len(hook.unique_ids) == 6
    assert (await cli(*rebuild)).exit_code == 0
    await follow(shop, hook)
    assert len(hook.sent) == 10
    assert len(hook.unique_ids) == 6


@slow
async def test_a_process_that_runs_during_a_restore_stops(shop):
    await live(shop, "a")
    shop.back_up()
    await live(shop, "a")
    async with Projections(shop.url, shop.tables, [Sizes]) as tables:
        await tables.caught_up(Sizes)
        assert (await cli("journal", "restore", shop.url, str(shop.directory / "backup.db"))).exit_code == 0
        assert "Restart this process" in await tables.problem(Sizes)


@slow
async def test_an_archive_that_is_away_is_reported_and_hides_no_restore(shop):
    cold, away = shop.directory / "cold", shop.directory / "away"

    async def archive():
        async with opened(shop.url) as store:
            later = datetime.now(UTC) + timedelta(days=30)
            await archive_journal(store, to=str(cold), older_than=timedelta(days=3), now=later)

    await live(shop, "a")
    shop.back_up()
    await live(shop, "aa")
    await follow(shop, Sizes)
    await restore(shop, "snapshot")
    await live(shop, "abbb")
    await archive()
    cold.rename(away)
    async with Projections(shop.url, shop.tables, [Sizes]) as tables:

        async def is_reported():
            return "archive" in (await list_projections(tables.engine))[0].problem

        await until(is_reported)
        away.rename(cold)
        with pytest.raises(ProjectionStopped, match="restored"):
            await tables.caught_up(Sizes)
