"""Nodes that write and project are killed, and their database, and somebody holds its rows: each event counts once."""

import asyncio
import random
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any, Self

import asyncpg
import pytest
import sqlalchemy as sa

from actorkit.journal.urls import journal_from_url
from actorkit.projection import Projections
from actorkit.projection.tools.verifying import verify_table
from tests.projection.node import KINDS, Kinds, Steps, Tells, Totals
from tests.support.postgres import PostgresServer, running_server

pytestmark = pytest.mark.slow

FAULTS = 8


class _Nodes:
    """Three processes, of which any may be killed, and is replaced."""

    def __init__(self, journal: str, database: str, directory: Path) -> None:
        self._arguments = journal, database, str(directory / "told")
        self._log = (directory / "log").open("ab")
        self.running: list[asyncio.subprocess.Process] = []

    async def __aenter__(self) -> Self:
        for _ in range(3):
            await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for node in self.running:
            if node.returncode is None:
                node.kill()
        # Else their pipes are closed by the collector, without a loop, and a later test fails of that.
        await asyncio.gather(*(node.wait() for node in self.running))
        self._log.close()

    async def start(self) -> None:
        command = (sys.executable, "-m", "tests.projection.node", *self._arguments)
        node = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, stderr=self._log)
        self.running.append(node)
        assert node.stdout is not None
        assert await node.stdout.readline() == b"ready\n"

    async def kill(self) -> None:
        node = self.running.pop(random.randrange(len(self.running)))
        assert node.returncode is None, "it has ended by itself"
        node.kill()
        await node.wait()
        await self.start()

    async def stop(self) -> None:
        for node in self.running:
            node.terminate()
        ended = await asyncio.gather(*(node.wait() for node in self.running))
        assert ended == [0] * len(ended)


async def _rows(projections: Projections) -> tuple[dict[int, int], dict[str, int], dict[int, int]]:
    """By kind, what it has to be; by counter, its version; by kind, what the projection has."""
    expected: dict[int, int] = defaultdict(int)
    versions: dict[str, int] = {}
    async with projections.engine.connect() as db:
        for row in await db.execute(sa.select(projections.table(Totals))):
            expected[int(row.counter) % KINDS] += row.total
            versions[row.counter] = row.times
        found = dict(map(tuple, await db.execute(sa.text("SELECT kind, total FROM kind"))))
    return dict(expected), versions, found


async def _check(journal: str, database: str, told: Path) -> None:
    """Everything is in the tables, as the journal has it, and was told in order."""
    store = journal_from_url(journal)
    await store.open(None)
    with told.open("a") as file:
        all_four: list[Any] = [Totals, Steps, Kinds(), Tells(file)]
        async with Projections(journal, database, all_four) as projections:
            for projection in all_four:
                await projections.caught_up(projection)
            for table in (Totals, Steps):
                compared, _, wrong = await verify_table(store, projections.engine, table, lambda *_: None)
                assert wrong == []
                assert compared > 0
            expected, versions, found = await _rows(projections)
    await store.close()
    assert found == expected
    # Whoever is told twice is told the same, and nothing for the first time after what follows it.
    newest: dict[str, int] = defaultdict(int)
    for line in told.read_text().splitlines():  # noqa: ASYNC240 - nothing else runs
        _, counter, version = line.split("/")
        assert int(version) <= newest[counter] + 1
        newest[counter] = max(newest[counter], int(version))
    assert newest == versions


@pytest.mark.heavy
@pytest.mark.verifies("P18")
@pytest.mark.timeout(420)
async def test_each_event_counts_once_although_nodes_and_database_are_killed(tmp_path: Path) -> None:
    with running_server() as server:
        async with _Nodes(server.url, server.url, tmp_path) as nodes:
            await _disturb(server, nodes)
            await nodes.stop()
        async with asyncio.timeout(180):
            await _check(server.url, server.url, tmp_path / "told")


async def _disturb(server: PostgresServer, nodes: _Nodes) -> None:
    for number in range(FAULTS):
        await asyncio.sleep(random.uniform(0.5, 2.5))
        match number % 4:
            case 1:
                server.kill()
                server.start()
            case 3:
                # Somebody's transaction is open for long, and holds what is to be changed.
                holder = await asyncpg.connect(server.url)
                async with holder.transaction():
                    await holder.execute("SELECT * FROM actorkit_cursor WHERE name = 'totals' AND shard = 3 FOR UPDATE")
                    await asyncio.sleep(2.0)
                await holder.close()
            case _:
                await nodes.kill()


@pytest.mark.long
@pytest.mark.verifies("P18")
@pytest.mark.timeout(420)
async def test_each_event_counts_once_although_nodes_on_sqlite_are_killed(tmp_path: Path) -> None:
    journal, database = f"sqlite:///{tmp_path}/journal.db", f"sqlite:///{tmp_path}/tables.db"
    async with _Nodes(journal, database, tmp_path) as nodes:
        for _ in range(FAULTS):
            await asyncio.sleep(random.uniform(0.5, 2.5))
            await nodes.kill()
        await nodes.stop()
    async with asyncio.timeout(180):
        await _check(journal, database, tmp_path / "told")
