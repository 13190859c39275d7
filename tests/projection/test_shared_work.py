"""Tables that have caught up share reads and transactions, and none of them holds up another."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest
from sqlalchemy import event

from actorkit import ActorSystem, writes
from actorkit.projection import Projections, ProjectionSettings
from actorkit.projection.database import admin, kept
from actorkit.projection.running import feed, projector
from tests.projection.boxes import SWITCH, Box, Sum, ask, is_soon
from tests.projection.kit import cli, projector_of, projectors_of, table
from tests.support.waiting import PATIENCE_S, until

on_postgres = pytest.mark.parametrize("url", [pytest.param("postgresql", marks=pytest.mark.slow)], indirect=True)


@pytest.fixture
async def system():
    async with ActorSystem("memory://", shards=4, entities=[Box]) as system:
        yield system


def tables_of(count):
    return [table(f"items{number}") for number in range(count)]


async def put(system, tables, declared, id="a", number=1, what=""):
    with writes() as written:
        await system.get(Box, id).put(number, what)
    for each in declared:
        await tables.caught_up(each, written.token, deadline_s=PATIENCE_S)


async def work_for_one_event(system, url, declared, monkeypatch):
    """Counts the least work of a few rounds, because the tables may need one to fall into step."""
    counts = Counter()
    async with Projections(system, url, declared) as tables:
        await put(system, tables, declared)
        projectors = projectors_of(tables)
        read_logs = system.store.read_logs

        def count(name):
            counts[name] += 1

        async def counted_read(ranges):
            count("reads")
            return await read_logs(ranges)

        def have_taken(position):
            return all(sum(at.position for at in each._cursors.values()) >= position for each in projectors)

        event.listen(tables.engine.sync_engine, "before_cursor_execute", lambda *_: count("statements"))
        event.listen(tables.engine.sync_engine, "commit", lambda _: count("commits"))
        rounds = []
        with monkeypatch.context() as patched:
            patched.setattr(system.store, "read_logs", counted_read)
            for _ in range(5):
                counts.clear()
                await system.get(Box, "a").put(1)
                position = sum(each.head for each in await system.store.status())
                await until(lambda position=position: have_taken(position))
                rounds.append(counts.copy())
    return min(rounds, key=Counter.total)


@pytest.mark.long_cases("sqlite")
@pytest.mark.thorough
async def test_ten_tables_share_one_read_and_one_commit_and_add_only_the_statements_for_their_rows(
    system, url, monkeypatch
):
    monkeypatch.setattr(projector, "_CHECK_S", 1e6)
    one = await work_for_one_event(system, url, [table("alone")], monkeypatch)
    ten = await work_for_one_event(system, url, tables_of(10), monkeypatch)
    assert ten["reads"] == one["reads"] == 1
    assert ten["commits"] == one["commits"] == 1
    assert one["statements"] <= 5
    assert ten["statements"] == one["statements"] + 9 * 2


async def test_a_failing_handler_delays_only_its_own_table(system, url, monkeypatch):
    monkeypatch.setitem(SWITCH, "is_broken", True)
    others = tables_of(2)
    async with Projections(system, url, [Sum, *others]) as tables:
        await put(system, tables, [Sum, *others])
        await put(system, tables, others, what="bad")
        await put(system, tables, others)
        await put(system, tables, [Sum], id="b")
        await is_soon(tables, "SELECT name, sequence FROM actorkit_dead_letter", [("sum_of_box", 2)])
        assert await ask(tables, "SELECT id, n FROM sum_of_box ORDER BY id") == [("a", 1), ("b", 1)]
        assert await ask(tables, "SELECT n FROM items1 WHERE id = 'a'") == [(3,)]


@pytest.mark.thorough
async def test_a_row_that_the_database_rejects_is_a_dead_letter_of_its_table_alone(system, url):
    first, strict, last = declared = tables_of(3)
    async with Projections(system, url, declared) as tables:
        async with tables.engine.begin() as db:
            await db.exec_driver_sql("CREATE UNIQUE INDEX one_of_each ON items1_1 (n)")
        await put(system, tables, declared)
        await put(system, tables, [first, last], id="b")
        await put(system, tables, declared, id="c", number=2)
        await is_soon(tables, "SELECT name FROM actorkit_dead_letter", [(strict.table_name,)])
        assert await ask(tables, "SELECT id FROM items1 ORDER BY id") == [("a",), ("c",)]
        for name in ("items0", "items2"):
            assert await ask(tables, f"SELECT id, n FROM {name} ORDER BY id") == [("a", 1), ("b", 1), ("c", 2)]


@on_postgres
@pytest.mark.parametrize(
    "lock", ["LOCK TABLE items1_1", "SELECT * FROM actorkit_cursor WHERE name = 'items1' FOR UPDATE"]
)
async def test_a_locked_table_holds_up_no_other(system, url, lock):
    first, _, last = declared = tables_of(3)
    async with Projections(system, url, declared) as tables:
        await put(system, tables, declared)
        async with tables.engine.begin() as db:
            await db.exec_driver_sql(lock)
            for _ in range(3):
                await put(system, tables, [first, last])
        await put(system, tables, declared)
        for each in declared:
            assert await ask(tables, f"SELECT n FROM {each.table_name}") == [(5,)]
        assert await ask(tables, "SELECT * FROM actorkit_dead_letter") == []


@pytest.mark.thorough
@pytest.mark.usefixtures("quick_checks")
async def test_the_others_go_on_while_a_table_is_paused_and_rebuilt(system, url):
    first, second = declared = tables_of(2)
    async with Projections(system, url, declared, settings=ProjectionSettings(events_max=2)) as tables:
        await put(system, tables, declared)
        assert (await cli(url, "pause", "items1")).exit_code == 0
        await until(lambda: not projector_of(tables, "items1").health.is_active)
        for _ in range(5):
            await put(system, tables, [first])
        assert await ask(tables, "SELECT n FROM items1") == [(1,)]
        assert (await cli(url, "rebuild", "items1")).exit_code == 0
        await put(system, tables, [first])
        await put(system, tables, [first, second])
        assert await ask(tables, "SELECT * FROM items0 UNION ALL SELECT * FROM items1") == [("a", 8)] * 2


@on_postgres
@pytest.mark.usefixtures("quick_checks")
async def test_a_slow_change_to_one_table_holds_up_no_other(system, url):
    first, _, last = declared = tables_of(3)
    async with Projections(system, url, declared) as tables:
        await put(system, tables, declared)
        async with kept.exclusive(tables.engine) as db:
            await db.run_sync(admin.accept, "items1", 1)
            for _ in range(3):
                await put(system, tables, [first, last])
            assert await ask(tables, "SELECT n FROM items1") == [(1,)]
        await put(system, tables, declared)
        for each in declared:
            assert await ask(tables, f"SELECT n FROM {each.table_name}") == [(5,)]


@on_postgres
@pytest.mark.parametrize(("version", "free"), [(1, []), (2, [(1,)])])
async def test_only_a_change_to_the_shown_version_holds_up_the_other_versions(system, url, version, free):
    old = table()
    async with Projections(system, url, [old]) as tables:
        await put(system, tables, [old])
        await tables.caught_up(old)
    async with Projections(system, url, [table("other")]) as tables:
        async with tables.engine.begin() as db:
            await db.exec_driver_sql(
                "INSERT INTO actorkit_projection (name, version, tables, events, journal, state, shown) "
                "VALUES ('items', 2, '[]', '[]', '', 'filling', false)"
            )
            await db.exec_driver_sql("INSERT INTO actorkit_cursor VALUES ('items', 2, 0, 0)")
        async with kept.exclusive(tables.engine) as db:
            await db.run_sync(admin.locked, "items", version)
            unlocked = "SELECT version FROM actorkit_cursor WHERE name = 'items' AND shard = 0 FOR UPDATE SKIP LOCKED"
            assert await ask(tables, unlocked) == free


@on_postgres
async def test_no_cursor_is_created_while_its_projection_is_locked(system, url):
    declared = tables_of(1)
    waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()"
    async with Projections(system, url, declared) as tables:
        await put(system, tables, declared)
        async with tables.engine.begin() as db:
            await db.run_sync(admin.locked, "items0", 1)
            loading = asyncio.create_task(projector_of(tables, "items0").progress.load([4]))
            await is_soon(tables, waiting, [(1,)])
            assert await ask(tables, "SELECT count(*) FROM actorkit_cursor") == [(4,)]
        await loading
        assert await ask(tables, "SELECT count(*) FROM actorkit_cursor") == [(5,)]


@pytest.mark.thorough
async def test_processes_with_overlapping_tables_apply_each_event_once(system, url):
    declared = tables_of(3)
    async with AsyncExitStack() as stack:
        for some in (declared[:1], declared[:0:-1], declared):
            tables = await stack.enter_async_context(Projections(system, url, some))
        for _ in range(10):
            await asyncio.gather(*(put(system, tables, declared, id=id) for id in "abcdef"))
        for each in declared:
            assert await ask(tables, f"SELECT n FROM {each.table_name}") == [(10,)] * 6


async def test_a_waiting_caller_ends_the_rest_after_a_large_batch(system, tmp_path, monkeypatch):
    monkeypatch.setattr(feed, "_REST_MAX_S", 1e6)
    monkeypatch.setattr(feed, "_REST_PER_RECORD_S", 1e6)
    async with Projections(system, f"sqlite:///{tmp_path}/tables.db", [Sum]) as tables:
        await put(system, tables, [Sum])
        await put(system, tables, [Sum])
        assert await ask(tables, "SELECT n FROM sum_of_box") == [(2,)]
