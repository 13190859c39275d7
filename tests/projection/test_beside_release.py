"""A process of an earlier release projects the same table before, during and after the upgrade."""

import asyncio
import os
import sys
from typing import Literal

import pytest

from actorkit import ActorSystem
from tests.compatibility.history import unpack_release
from tests.projection.boxes import Box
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


@pytest.mark.long_cases("sqlite-0.2.0", "postgresql-0.1.1")
@pytest.mark.slow
@pytest.mark.parametrize("version", ["0.1.1", "0.2.0"])
async def test_both_releases_keep_a_table_with_a_literal_column_right(tmp_path, url, version):
    journal, items = f"sqlite:///{tmp_path}/j.db", table(indexes=["n"], status=(Literal["open", "paid"], "paid"))
    release, pipe = unpack_release(version, tmp_path), asyncio.subprocess.PIPE
    options = {"cwd": release, "env": {**os.environ, "PYTHONPATH": str(release)}, "stdin": pipe, "stdout": pipe}
    async with ActorSystem(journal, shards=2) as system:
        old = await asyncio.create_subprocess_exec(sys.executable, "-c", OLD, journal, url, **options)
        try:
            for turn in (1, 2, 3):
                for id in ("a", f"new-{turn}"):
                    await system.get(Box, id).put(1)
                old.stdin.write(b"\n")
                assert await old.stdout.readline() == b"caught up\n"
                await system.get(Box, "a").put(1)
                paid = "SELECT count(*), sum(n) FROM items WHERE status = 'paid'"
                assert await run(system, url, items, paid) == [(1 + turn, 3 * turn)]
        finally:
            old.kill()
            await old.wait()
