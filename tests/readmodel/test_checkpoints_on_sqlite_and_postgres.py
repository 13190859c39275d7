"""View checkpoints on real databases, and through the operator's tools."""

import asyncio
import shutil
import sqlite3
from contextlib import closing

import pytest
from click.testing import CliRunner

from actorkit._util.clock import SystemClock
from actorkit.cli.journal import journal as journal_command
from actorkit.readmodel import checkpoint_rows
from tests.readmodel.rooms import IDS, SAMPLE_MAX, book, booked, started
from tests.support.partitions import journal_in_schemas

ALL = dict.fromkeys(IDS, 1)


class LastWeek(SystemClock):
    def wall_us(self):
        return SystemClock().wall_us() - 7 * 86_400_000_000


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


async def test_a_cold_start_replays_only_a_sample(url):
    assert await replays_of_start(url) <= SAMPLE_MAX


@pytest.mark.slow
@pytest.mark.parametrize("partitions", [1, 3])
async def test_a_cold_start_on_postgresql_replays_less_than_a_tenth(postgres, partitions):
    url = f"{postgres.url}&schema={postgres.new_schema()}"
    if partitions > 1:
        url = journal_in_schemas(postgres, partitions, shards=12)
    ids = list(map(str, range(1_000)))
    async with started(url, shards=12) as (system, _):
        await book(system, ids, 20)
    async with started(url) as (system, replayed):
        assert booked(system) == dict.fromkeys(ids, 20)
        assert replayed < len(ids) / 10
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
    assert await replays_of_start(url) <= SAMPLE_MAX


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
    assert await replays_of_start(url) <= SAMPLE_MAX


@pytest.mark.thorough
async def test_a_copy_has_no_checkpoints_and_an_operator_can_drop_them(url, tmp_path):
    await tool("verify", url)
    await tool("copy", url, f"sqlite:///{tmp_path}/copy.db")
    assert await replays_of_start(f"sqlite:///{tmp_path}/copy.db") == len(IDS)
    await tool("drop-snapshots", url, "actorkit.views")
    assert await replays_of_start(url) == len(IDS)


@pytest.mark.thorough
@pytest.mark.parametrize("extra", [0, 5])
async def test_the_sample_reaches_archived_entities(url, tmp_path, monkeypatch, extra):
    await tool("archive", url, "--to", tmp_path / "cold", "--older-than", "2d")
    monkeypatch.setenv("EXTRA_ALL", str(extra))
    async with started(url) as (system, replayed):
        assert booked(system) == dict.fromkeys(IDS, 1 + extra)
        assert (replayed >= len(IDS)) == bool(extra)
