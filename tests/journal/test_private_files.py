"""Each file with users' data or a secret is private to its owner, until an operator shares it."""

import os
import stat

import pytest

from actorkit import ActorSystem
from actorkit.clock import SystemClock
from actorkit.projection.database.engine import engine_of
from tests.operations.notes import PRIVATE, Note
from tests.partitions.life_cycle import succeeds


@pytest.fixture(autouse=True)
def usual_umask():
    previous = os.umask(0o022)
    yield
    os.umask(previous)


class LastYear(SystemClock):
    def wall_us(self):
        return super().wall_us() - 365 * 86_400 * 1_000_000


def modes(files):
    return {stat.S_IMODE(file.stat().st_mode) for file in files}


async def write(journal):
    async with ActorSystem(f"sqlite:///{journal}", shards=1) as system:
        await system.get(Note, "a").write(PRIVATE, events=5)


@pytest.mark.verifies("P13")
async def test_a_journal_and_its_logs_are_private(tmp_path):
    async with ActorSystem(f"sqlite:///{tmp_path}/j.db", shards=1) as system:
        await system.get(Note, "a").write(PRIVATE)
        assert modes(tmp_path / name for name in ("j.db", "j.db-wal", "j.db-shm")) == {0o600}


@pytest.mark.thorough
async def test_a_journal_behind_a_symbolic_link_is_private(tmp_path):
    (tmp_path / "link.db").symlink_to(tmp_path / "j.db")
    await write(tmp_path / "link.db")
    assert modes([tmp_path / "j.db"]) == {0o600}


@pytest.mark.thorough
async def test_a_shared_journal_stays_shared_and_its_backup_and_copy_are_private(tmp_path):
    journal = tmp_path / "j.db"
    await succeeds("init", f"sqlite:///{journal}", "--shards", "1")
    assert modes([journal]) == {0o600}
    journal.chmod(0o660)
    await write(journal)
    await succeeds("backup", f"sqlite:///{journal}", str(tmp_path / "backup.db"))
    await succeeds("restore", f"sqlite:///{journal}", str(tmp_path / "backup.db"))
    await succeeds("copy", f"sqlite:///{journal}", f"sqlite:///{tmp_path}/copy.db")
    assert modes([journal]) == {0o660}
    assert modes([tmp_path / "backup.db", tmp_path / "copy.db"]) == {0o600}


@pytest.mark.thorough
async def test_a_database_of_projections_is_private(tmp_path):
    engine = engine_of(f"sqlite:///{tmp_path}/tables.db")
    async with engine.begin() as db:
        await db.exec_driver_sql("CREATE TABLE note(text)")
        assert modes(tmp_path / name for name in ("tables.db", "tables.db-wal")) == {0o600}
    await engine.dispose()


@pytest.mark.thorough
@pytest.mark.parametrize("directory_exists", [False, True])
async def test_an_archive_is_private_until_its_segments_are_shared(tmp_path, directory_exists):
    journal = tmp_path / "j.db"
    cold = tmp_path / "cold"
    if directory_exists:
        cold.mkdir()

    async def archive():
        async with ActorSystem(f"sqlite:///{journal}", shards=1, clock=LastYear()) as system:
            await system.get(Note, "a").write(PRIVATE, events=5)
        await succeeds("archive", f"sqlite:///{journal}", "--to", str(cold), "--older-than", "90d")
        return {file for file in cold.rglob("*") if file.is_file()}

    first = await archive()
    assert modes(first) == {0o600}
    for file in first:
        file.chmod(0o640)
    assert modes(await archive() - first) == {0o640}
