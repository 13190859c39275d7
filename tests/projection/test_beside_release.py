"""A process of an earlier release projects the same table before, during and after the upgrade."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager
from typing import Literal

import pytest

from actorkit import ActorSystem
from actorkit.projection import Table, child_key, key, on
from tests.compatibility.history import unpack_release
from tests.projection.boxes import Box, Put
from tests.projection.kit import run, table

OLD = """
import asyncio, sys
from typing import Literal
from actorkit import Event, PersistentActor, State, applies
from actorkit.projection import Projections, Table, key, on

class Put(Event, name="trouble.put"):
    number: int
    what: str = ""

class Nothing(State):
    @applies(Put)
    def put(self, event: Put) -> None: ...

class Box(PersistentActor[Nothing, Put], name="trouble.box"): ...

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

asyncio.run(main())
"""


@asynccontextmanager
async def old_process(version, directory, journal, url):
    """Yields a function that waits until the release has caught up."""
    release, pipe = unpack_release(version, directory), asyncio.subprocess.PIPE
    options = {"cwd": release, "env": {**os.environ, "PYTHONPATH": str(release)}, "stdin": pipe, "stdout": pipe}
    old = await asyncio.create_subprocess_exec(sys.executable, "-c", OLD, journal, url, **options)

    async def caught_up():
        old.stdin.write(b"\n")
        assert await old.stdout.readline() == b"caught up\n"

    try:
        yield caught_up
    finally:
        old.kill()
        await old.wait()


@pytest.mark.long_cases("sqlite-0.2.0", "postgresql-0.1.1")
@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
async def test_both_releases_keep_a_table_with_a_literal_column_right(tmp_path, url, version):
    journal, items = f"sqlite:///{tmp_path}/j.db", table(indexes=["n"], status=(Literal["open", "paid"], "paid"))
    async with ActorSystem(journal, shards=2) as system, old_process(version, tmp_path, journal, url) as old_caught_up:
        for turn in (1, 2, 3):
            for id in ("a", f"new-{turn}"):
                await system.get(Box, id).put(1)
            await old_caught_up()
            await system.get(Box, "a").put(1)
            paid = "SELECT count(*), sum(n) FROM items WHERE status = 'paid'"
            assert await run(system, url, items, paid) == [(1 + turn, 3 * turn)]


class Items(Table, version=2, entity=Box):
    what: str = child_key()
    id: str = key()

    @on(Put, child=lambda event: event.what)
    def put(self, event: Put) -> None: ...


@pytest.mark.long_cases("postgresql")
@pytest.mark.slow
async def test_a_version_with_child_rows_applies_the_deletions_that_0_3_0_has_passed(tmp_path, url):
    journal = f"sqlite:///{tmp_path}/j.db"
    rows = "SELECT id, what FROM items ORDER BY id, what"
    async with ActorSystem(journal, shards=2) as system, old_process("0.3.0", tmp_path, journal, url) as old_caught_up:
        for id, what in [("a", "tea"), ("a", "jam"), ("b", "a")]:
            await system.get(Box, id).put(1, what)
        await old_caught_up()
        assert await run(system, url, Items, rows) == [("a", "jam"), ("a", "tea"), ("b", "a")]
        await system.get(Box, "a").close()
        await system.get(Box, "a").put(1, "egg")
        await old_caught_up()
        assert await run(system, url, Items, rows) == [("a", "egg"), ("b", "a")]
        assert await run(system, url, Items, "SELECT id, n FROM items_1 ORDER BY id") == [("a", 1), ("b", 1)]
