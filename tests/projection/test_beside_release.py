"""A process of an earlier release projects the same table before, during and after the upgrade."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing
from typing import Literal

import pytest

from actorkit import ActorSystem, SystemSettings
from actorkit.cluster import ClusterSettings
from actorkit.persistence.settings import PersistenceSettings
from actorkit.projection import Projections, Table, child_key, key, on
from tests.compatibility.history import PREVIOUS_RELEASE, PROJECT, unpack_release
from tests.projection.boxes import Box, Put, ask
from tests.projection.kit import cli, run, table
from tests.support.tuning import tuned
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.slow, pytest.mark.old_release]

PATIENT = SystemSettings(
    cluster=tuned(ClusterSettings, lease_s=600, patience_s=600), persistence=PersistenceSettings(deadline_default_s=60)
)
OLD = """
import asyncio, sys
from typing import Literal
from actorkit import Event, PersistentActor, State, applies, command
from actorkit.projection import Projections, Table, key, on

class Put(Event, name="trouble.put"):
    number: int
    what: str = ""

class Nothing(State):
    @applies(Put)
    def put(self, event: Put) -> None: ...

class Box(PersistentActor[Nothing, Put], name="trouble.box"):
    @command
    def put(self, number: int, what: str = "") -> None:
        self.emit(Put(number, what))

class Items(Table, indexes=["n"]):
    id: str = key()
    status: Literal["open", "paid"] = "paid"
    n: int = 0

    @on(Put)
    def put(self, event: Put) -> None:
        self.n += event.number

async def main():
    async with Projections(sys.argv[1], sys.argv[2], [Items]) as tables:
        while await asyncio.to_thread(sys.stdin.readline):
            await tables.caught_up(Items)
            print("caught up", flush=True)

async def node():
    from actorkit import ActorSystem, SystemSettings
    from actorkit.cluster import ClusterSettings

    settings = SystemSettings(cluster=ClusterSettings(lease_s=600, patience_s=600))
    system = ActorSystem(sys.argv[1], name="old", shards=2, settings=settings)
    async with system, Projections(system, sys.argv[2], [Items]):
        await system.served()
        print("caught up", flush=True)
        for _ in ("start", "stop"):
            await asyncio.to_thread(sys.stdin.readline)
    print("caught up", flush=True)

async def write():
    from actorkit import ActorSystem

    async with ActorSystem(sys.argv[1], shards=2) as system:
        for id in ("a", "old"):
            await system.get(Box, id).put(1)
    await main()

asyncio.run({"": main, "as a node": node, "writing": write}["".join(sys.argv[3:])]())
"""


@asynccontextmanager
async def old_process(version, directory, journal, url, *arguments):
    """Yields a function that waits until the release has caught up."""
    release, pipe = unpack_release(version, directory), asyncio.subprocess.PIPE
    options = {"cwd": release, "env": {**os.environ, "PYTHONPATH": str(release)}, "stdin": pipe, "stdout": pipe}
    old = await asyncio.create_subprocess_exec(sys.executable, "-c", OLD, journal, url, *arguments, **options)

    async def caught_up():
        old.stdin.write(b"\n")
        assert await old.stdout.readline() == b"caught up\n"

    try:
        yield caught_up
    finally:
        if old.returncode is None:
            old.kill()
        await old.wait()


@pytest.mark.long_cases("sqlite-0.2.0", "postgresql-0.1.1")
@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
async def test_the_table_of_a_release_with_a_literal_column_stays_right(tmp_path, url, version):
    journal, items = f"sqlite:///{tmp_path}/j.db", table(indexes=["n"], status=(Literal["open", "paid"], "paid"))
    paid = "SELECT count(*), sum(n) FROM items WHERE status = 'paid'"
    async with old_process(version, tmp_path, journal, url, "writing") as old_caught_up:
        await old_caught_up()
    async with ActorSystem(journal, shards=2) as system:
        for turn in (1, 2, 3):
            for id in ("a", f"new-{turn}"):
                await system.get(Box, id).put(1)
            assert await run(system, url, items, paid) == [(2 + turn, 2 + 2 * turn)]


def test_the_upgrade_alone_rebuilds_no_table(tmp_path):
    program, tables = tmp_path / "program.py", tmp_path / "tables.db"
    program.write_text(OLD)
    command = [sys.executable, program, f"sqlite:///{tmp_path}/j.db", f"sqlite:///{tables}", "writing"]
    for tree in (unpack_release(PREVIOUS_RELEASE, tmp_path / "release"), PROJECT):
        environment = {**os.environ, "PYTHONPATH": str(tree)}
        subprocess.run(command, env=environment, input=b"\n", check=True, timeout=PATIENCE_S)
        with closing(sqlite3.connect(tables)) as db, db:
            db.execute("UPDATE items_1 SET n = n + 100")
    with closing(sqlite3.connect(tables)) as db:
        assert db.execute("SELECT n FROM items").fetchall() == [(202,), (202,)]


class Items(Table, version=2, entity=Box):
    what: str = child_key()
    id: str = key()

    @on(Put, child=lambda event: event.what)
    def put(self, event: Put) -> None: ...


@pytest.mark.long_cases("postgresql")
async def test_a_version_with_child_rows_applies_the_deletions_that_a_release_has_passed(tmp_path, url):
    journal = f"sqlite:///{tmp_path}/j.db"
    rows = "SELECT id, what FROM items ORDER BY id, what"
    async with (
        ActorSystem(journal, shards=2) as system,
        old_process(PREVIOUS_RELEASE, tmp_path, journal, url) as old_caught_up,
    ):
        for id, what in [("a", "tea"), ("a", "jam"), ("b", "a")]:
            await system.get(Box, id).put(1, what)
        await old_caught_up()
        assert await run(system, url, Items, rows) == [("a", "jam"), ("a", "tea"), ("b", "a")]
        await system.get(Box, "a").close()
        await system.get(Box, "a").put(1, "egg")
        await old_caught_up()
        assert await run(system, url, Items, rows) == [("a", "egg"), ("b", "a")]
        assert await run(system, url, Items, "SELECT id, n FROM items_1 ORDER BY id") == [("a", 1), ("b", 1)]


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
async def test_a_new_version_is_complete_beside_an_old_node_and_is_shown_when_that_has_gone(tmp_path, url):
    journal, items = f"sqlite:///{tmp_path}/j.db", table(version=2)
    ids = [f"box-{number}" for number in range(8)]
    shown = "SELECT version FROM actorkit_projection WHERE shown"
    async with AsyncExitStack() as stack:
        start = stop = await stack.enter_async_context(
            old_process(PREVIOUS_RELEASE, tmp_path, journal, url, "as a node")
        )
        await start()
        system = ActorSystem(journal, name="new", shards=2, entities=[Box], settings=PATIENT)
        await stack.enter_async_context(system)
        tables = await stack.enter_async_context(Projections(system, url, [items]))
        await system.served()
        for id in ids:
            await system.get(Box, id).put(1)
        await tables.caught_up(items, "*", deadline_s=PATIENCE_S)
        assert await ask(tables, "SELECT id, n FROM items_2 ORDER BY id") == [(id, 1) for id in ids]

        async def waits_for_the_old_node():
            return await ask(tables, "SELECT 1 FROM actorkit_projection WHERE problem LIKE '%also runs on old'")

        await until(waits_for_the_old_node)
        assert await ask(tables, shown) == [(1,)]
        await stop()
        await tables.caught_up(items, deadline_s=PATIENCE_S)
        assert await ask(tables, shown) == [(2,)]


@pytest.mark.long_cases("postgresql")
async def test_the_view_comes_back_for_an_old_node_and_switches_when_that_has_gone(tmp_path, url):
    journal = f"sqlite:///{tmp_path}/j.db"
    items = table(version=2)
    system = ActorSystem(journal, name="new", shards=2, entities=[Box], settings=PATIENT)
    async with system:
        async with old_process(PREVIOUS_RELEASE, tmp_path / "first", journal, url) as old_caught_up:
            await old_caught_up()
        async with Projections(system, url, [items]) as tables:
            for number in range(8):
                await system.get(Box, f"box-{number}").put(1)
            await tables.caught_up(items, deadline_s=PATIENCE_S)
            async with old_process(PREVIOUS_RELEASE, tmp_path, journal, url, "as a node") as next_step:
                await next_step()
                await until(lambda: ask(tables, "SELECT 1 FROM actorkit_projection WHERE shown AND version = 1"))
                assert await ask(tables, "SELECT sum(n) FROM items WHERE status = 'paid'") == [(8,)]
                assert await tables.problem(items) == ""
                await next_step()
            await tables.caught_up(items, deadline_s=PATIENCE_S)
            assert await ask(tables, "SELECT version FROM actorkit_projection WHERE shown") == [(2,)]


WITH_SQL = (
    OLD.replace("[Items]", "[Lines()]")
    .replace("caught_up(Items)", "caught_up(Lines)")
    .replace(
        "async def main",
        """
import sqlalchemy as sa
from actorkit.projection import Projection

class Lines(Projection):
    lines = sa.Table("lines", sa.MetaData(), sa.Column("n", sa.Integer))

    @on(Put)
    async def put(self, event: Put, db) -> None:
        await db.execute(self.lines.insert().values(n=event.number))

async def main""",
    )
)


async def test_the_upgrade_alone_reports_no_changed_handler(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(WITH_SQL)
    url = f"sqlite:///{tmp_path}/tables.db"
    command = [sys.executable, program, f"sqlite:///{tmp_path}/j.db", url, "writing"]
    for tree in (unpack_release(PREVIOUS_RELEASE, tmp_path / "release"), PROJECT):
        environment = {**os.environ, "PYTHONPATH": str(tree)}
        await asyncio.to_thread(subprocess.run, command, env=environment, input=b"\n", check=True, timeout=PATIENCE_S)
    listed = (await cli(url, "list")).output
    assert "complete" in listed
    assert "have changed" not in listed
