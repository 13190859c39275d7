"""`journal verify`, `backup` and `restore` never pass a partial journal as complete."""

import asyncio
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest
import pytest_asyncio

from actorkit import ActorSystem
from actorkit.errors import JournalUnavailable
from actorkit.journal.archive import archive_journal
from actorkit.journal.sqlite import SqliteJournal
from actorkit.journal.tools import survey as surveying
from actorkit.testing.faulty_journal import FaultyJournal
from tests.replication.kit import cli
from tests.sharding.retention.kit import Notebook

pytestmark = pytest.mark.asyncio


@pytest_asyncio.fixture
async def file(tmp_path):
    async with ActorSystem(f"sqlite:///{tmp_path}/journal.db", shards=1, entities=[Notebook]) as system:
        await system.get(Notebook, "n").note("text", 3)
    return tmp_path / "journal.db"


def run_sql(file, script):
    with closing(sqlite3.connect(file)) as db:
        db.executescript(script)


def value_of(file, query):
    with closing(sqlite3.connect(file)) as db:
        return db.execute(query).fetchone()[0]


@pytest.mark.parametrize(
    ("damage", "fault"),
    [
        ("DELETE FROM lease", "shard 0: its row is missing"),
        ("UPDATE shard SET head = 2", "shard 0: it ends at position 2, but has a record at 3"),
        ("UPDATE record SET metadata = x'c1' WHERE sequence = 2", "event 2): its metadata cannot be read"),
        (
            """PRAGMA writable_schema = ON;
            UPDATE sqlite_master SET sql = replace(sql, 'sequence)', 'time_us)') WHERE name = 'record_stream'""",
            "missing from index record_stream",
        ),
    ],
    ids=["shard", "head", "metadata", "index"],
)
async def test_verify_reports_damage_outside_the_events(file, damage, fault):
    assert (await cli("journal", "verify", f"sqlite:///{file}")).exit_code == 0
    run_sql(file, damage)
    result = await cli("journal", "verify", f"sqlite:///{file}")
    assert result.exit_code == 1
    assert fault in result.output


async def test_verify_retries_a_failed_read_and_never_passes_without_it(file, monkeypatch):
    monkeypatch.setattr(surveying, "_BACKOFF_MAX_S", 0)
    store, failures = FaultyJournal(SqliteJournal(file)), [JournalUnavailable("away")] * 2
    store.on_read = lambda method: failures.pop() if method == "read_log" and failures else None
    await store.open(None)
    try:
        assert await surveying.survey(store, lambda *_: None) == surveying.Survey(records=3)
        failures += [JournalUnavailable("away")] * 100
        with pytest.raises(JournalUnavailable):
            await surveying.survey(store, lambda *_: None)
    finally:
        await store.close()


async def test_an_unfinished_copy_is_neither_backed_up_nor_restored(file, tmp_path):
    run_sql(file, "UPDATE meta SET value = -7 WHERE name = 'generation'")
    backup = await cli("journal", "backup", f"sqlite:///{file}", str(tmp_path / "backup.db"))
    restore = await cli("journal", "restore", f"sqlite:///{tmp_path}/other.db", str(file))
    for result in (backup, restore):
        assert result.exit_code == 1
        assert "unfinished copy" in result.output
    assert not (tmp_path / "other.db").exists()


async def test_each_restore_keeps_the_former_file_and_has_new_epochs(file, tmp_path, monkeypatch):
    monkeypatch.setattr("time.strftime", lambda _: "the-same-second")
    url, backup, seen = f"sqlite:///{file}", str(tmp_path / "backup.db"), []
    result = await cli("journal", "backup", url, backup)
    assert result.exit_code == 0
    assert "archive" not in result.stdout.replace(backup, "")
    for _ in range(3):
        seen.append(
            (
                value_of(file, "SELECT epoch FROM shard"),
                value_of(file, "SELECT value FROM meta WHERE name = 'generation'"),
            )
        )
        assert (await cli("journal", "restore", url, backup)).exit_code == 0
    assert all(list(column) == sorted(set(column)) for column in zip(*seen, strict=True))
    formers = await asyncio.to_thread(lambda: sorted(tmp_path.glob("journal.db.before-*[d0-9]")))
    assert [value_of(former, "SELECT epoch FROM shard") for former in formers] == [epoch for epoch, _ in seen]


async def test_a_backup_says_that_it_lacks_the_archive(file, tmp_path):
    async with ActorSystem(f"sqlite:///{file}", entities=[Notebook]) as system:
        future = datetime.now(UTC) + timedelta(days=9)
        await archive_journal(system.store, to=tmp_path / "cold", older_than=timedelta(days=2), now=future)
    result = await cli("journal", "backup", f"sqlite:///{file}", str(tmp_path / "backup.db"))
    assert str(tmp_path / "cold") in result.output
