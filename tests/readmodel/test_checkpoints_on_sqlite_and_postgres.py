"""View checkpoints on real databases, and through the operator's tools."""

import asyncio
import shutil
import signal
import sqlite3
import sys
from contextlib import closing
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from actorkit.cli.journal import journal as journal_command
from actorkit.clock import SystemClock
from actorkit.readmodel.recovery import checkpoint_rows, checkpoint_writer
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool
from tests.readmodel.rooms import IDS, RoomWithoutView, book, booked, started
from tests.support.partitions import journal_in_schemas

ALL = dict.fromkeys(IDS, 1)


class LastWeek(SystemClock):
    def wall_us(self):
        return SystemClock().wall_us() - 7 * 86_400_000_000


@pytest.fixture(autouse=True)
def patient_stop(monkeypatch):
    """A busy machine may need more than the usual limit to store all checkpoints."""
    monkeypatch.setattr(checkpoint_writer, "_STOP_MAX_S", 60)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "rooms.db"


@pytest.fixture
async def url(file, monkeypatch):
    """A journal with checkpoints at the ends of its logs."""
    url = f"sqlite:///{file}"
    async with started(url, shards=4, clock=LastWeek()) as (system, _):
        await book(system, IDS)
    monkeypatch.setattr(checkpoint_rows, "RECORDS_MIN", 1)
    assert await replays_of_start(url) == len(IDS)
    return url


async def replays_of_start(url):
    async with started(url) as (system, replayed):
        assert booked(system) == ALL
    return replayed


async def tool(*arguments):
    result = await asyncio.to_thread(CliRunner().invoke, journal_command, list(map(str, arguments)))
    assert result.exit_code == 0, result.output


async def test_a_cold_start_replays_nothing(url):
    assert await replays_of_start(url) == 0


@pytest.mark.slow
@pytest.mark.heavy_cases("1")
@pytest.mark.parametrize("partitions", [1, 3])
async def test_a_cold_start_on_postgresql_replays_nothing(postgres, partitions):
    url = f"{postgres.url}&schema={postgres.new_schema()}"
    if partitions > 1:
        url = journal_in_schemas(postgres, partitions, shards=12)
    ids = list(map(str, range(1_000)))
    async with started(url, shards=12) as (system, _):
        await book(system, ids, 20)
    async with started(url) as (system, replayed):
        assert booked(system) == dict.fromkeys(ids, 20)
        assert replayed == 0
    await tool("verify", url)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "damage",
    [
        "SET payload = x''",
        "SET payload = substr(payload, 1, length(payload) - 1)",
        "SET sequence = sequence + 1000",
        "SET payload = zeroblob(length(payload))",
    ],
)
async def test_a_damaged_checkpoint_is_replaced(url, file, damage):
    with closing(sqlite3.connect(file)) as db, db:
        db.execute(f"UPDATE snapshot {damage}")
    assert await replays_of_start(url) == len(IDS)
    assert await replays_of_start(url) == 0


@pytest.mark.thorough
@pytest.mark.parametrize("has_new_generation", [True, False])
async def test_checkpoints_of_lost_commits_are_void(url, file, tmp_path, has_new_generation):
    backup = tmp_path / "backup.db"
    await tool("backup", url, backup)
    shutil.copy(file, tmp_path / "disk.db")
    async with started(url) as (system, _):
        await book(system, IDS)
    if not has_new_generation:
        # This start moves the positions past the backup's.
        async with started(url):
            pass
    with closing(sqlite3.connect(file)) as db:
        lost = db.execute("SELECT * FROM snapshot").fetchall()

    if has_new_generation:
        await tool("restore", url, backup)
    else:
        shutil.copy(tmp_path / "disk.db", file)
    with closing(sqlite3.connect(file)) as db, db:
        db.execute("DELETE FROM snapshot")
        db.executemany("INSERT INTO snapshot VALUES (?, ?, ?, ?)", lost)

    assert await replays_of_start(url) == len(IDS)
    assert await replays_of_start(url) == 0


@pytest.mark.thorough
async def test_a_copy_has_no_checkpoints_and_an_operator_can_drop_them(url, tmp_path):
    await tool("verify", url)
    await tool("copy", url, f"sqlite:///{tmp_path}/copy.db")
    await tool("check", url, "--forget-copy")
    assert await replays_of_start(f"sqlite:///{tmp_path}/copy.db") == len(IDS)
    await tool("drop-snapshots", url, "actorkit.views")
    assert await replays_of_start(url) == len(IDS)


@pytest.mark.thorough
async def test_a_change_after_the_checkpoint_is_found_in_the_archive(url, tmp_path):
    # This program has other views, whose checkpoints would replace those of the rooms.
    with patch.object(checkpoint_rows.CheckpointRows, "save"):
        async with started(url, RoomWithoutView, clock=LastWeek()) as (system, _):
            await book(system, ["r1"], program=RoomWithoutView)
            await system.get(RoomWithoutView, "r2").close()
    await tool("archive", url, "--to", tmp_path / "cold", "--older-than", "2d")
    expected = ALL | {"r1": 2}
    del expected["r2"]
    async with started(url) as (system, replayed):
        assert booked(system) == expected
        assert replayed == 2


@pytest.mark.thorough
async def test_the_capacity_service_starts_without_a_replay(file, monkeypatch):
    monkeypatch.setattr(checkpoint_rows, "RECORDS_MIN", 1)
    url = f"sqlite:///{file}"
    async with started(url, Pool, shards=4) as (system, _):
        await system.get(Pool, "p").change(PoolChange(capacity=10))
        await system.get(Pool, "p").reserve(3, None)
    async with started(url, Pool) as (system, replayed):
        assert system.view(Pool.availability).items()["p"].value.remaining == 7
        assert replayed == 0
    await tool("stats", url)


KILLED = """
import asyncio, os, signal, sys
from actorkit.readmodel.recovery import checkpoint_rows, checkpoint_writer
from tests.readmodel.rooms import IDS, book, started, stored_streams

async def main():
    checkpoint_rows.RECORDS_MIN = 1
    checkpoint_writer._INTERVAL_S = 0.05
    async with started(sys.argv[1], shards=4) as (system, _):
        await book(system, IDS)
        while len(await stored_streams(system)) < len(IDS):
            await book(system, IDS[:20])
        await book(system, ["r77"])
        os.kill(os.getpid(), signal.SIGKILL)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.heavy
async def test_the_checkpoints_of_a_process_that_was_killed_under_load_equal_a_replay(file, monkeypatch):
    monkeypatch.setattr(checkpoint_rows, "RECORDS_MIN", 1)
    url = f"sqlite:///{file}"
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", KILLED, url)
    assert await process.wait() == -signal.SIGKILL
    async with started(url) as (system, replayed):
        loaded = booked(system)
    assert loaded["r77"] == 2
    assert replayed <= 21

    await tool("drop-snapshots", url, "actorkit.views")
    async with started(url) as (system, _):
        assert booked(system) == loaded
