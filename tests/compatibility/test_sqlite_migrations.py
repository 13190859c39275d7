"""Migrations of SQLite journals, on a file that 0.1.0 wrote."""

import asyncio
import signal
import sqlite3
import stat
import subprocess
import sys
import threading
from contextlib import closing

import msgspec
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from actorkit._base.serialization.signatures import Signature
from actorkit.cli.main import main
from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.settings import SqliteSettings
from actorkit.journal.sqlite import SqliteJournal, migrations
from actorkit.persistence.records import decode_outcome
from tests.compatibility.history import PROJECT, unpack_data
from tests.support.tuning import tuned

pytestmark = pytest.mark.thorough

RECORDS = 1205


@pytest.fixture
def old(tmp_path):
    return unpack_data("0.1.0", tmp_path) / "journal.db"


def sql(file, statement, *parameters):
    with closing(sqlite3.connect(file, isolation_level=None)) as db:
        return db.execute(statement, parameters).fetchall()


def schema_of(file):
    return sql(file, "SELECT value FROM meta WHERE name = 'schema'")[0][0]


def dump(file):
    with closing(sqlite3.connect(file)) as db:
        return [line for line in db.iterdump() if "'secret'" not in line and "'touched'" not in line]


def tables(file):
    return sorted(sql(file, "SELECT type, name, tbl_name, sql FROM sqlite_master"))


def copy_of(file):
    return file.with_name(f"{file.name}.schema-1.bak")


async def open_and_close(file, **settings):
    journal = SqliteJournal(file, settings=tuned(SqliteSettings, **settings))
    await journal.open(None)
    await journal.close()


def actorkit(*arguments):
    return CliRunner().invoke(main, list(map(str, arguments)))


async def test_opening_migrates_to_the_tables_of_a_new_journal_and_keeps_a_copy(old, tmp_path):
    before = dump(old)
    old.chmod(0o600)
    await open_and_close(old)
    await open_and_close(tmp_path / "new.db")
    assert tables(old) == tables(tmp_path / "new.db")
    assert schema_of(old) == migrations.newest_schema()
    assert dump(copy_of(old)) == before
    assert stat.S_IMODE(copy_of(old).stat().st_mode) == 0o600
    columns = "SELECT row, log, stream, sequence, type, version, time_us, epoch, payload, metadata, key FROM record"
    assert sql(old, columns) == sql(copy_of(old), columns)


async def test_a_current_journal_is_not_copied(tmp_path):
    for _ in range(2):
        await open_and_close(tmp_path / "new.db")
    assert sorted(file.name for file in tmp_path.iterdir()) == ["new.db", "new.db-lock", "new.db-lock-gate"]


async def test_a_further_migration_reaches_journals_of_every_age(old, tmp_path, monkeypatch):
    await open_and_close(tmp_path / "current.db")
    current = migrations.newest_schema()
    step = migrations.Migration(current + 1, lambda db, _: db.execute("CREATE TABLE later(x)"))
    monkeypatch.setitem(migrations.MIGRATIONS, current, step)
    for file in (old, tmp_path / "current.db", tmp_path / "new.db"):
        await open_and_close(file)
        assert (schema_of(file), sql(file, "SELECT * FROM later")) == (current + 1, [])
    assert schema_of(tmp_path / f"current.db.schema-{current}.bak") == current


async def test_nodes_that_start_together_wait_for_one_migration(old, monkeypatch):
    step, entered, may_go_on = migrations.MIGRATIONS[1], [], threading.Event()

    def held_up(db, progress):
        entered.append(True)
        assert may_go_on.wait(60)
        step.apply(db, progress)

    monkeypatch.setitem(migrations.MIGRATIONS, 1, step._replace(apply=held_up))
    first = asyncio.create_task(open_and_close(old))
    while not entered:
        await asyncio.sleep(0)
    others = [asyncio.create_task(open_and_close(old)) for _ in range(2)]
    await asyncio.sleep(0)
    may_go_on.set()
    await asyncio.gather(first, *others)
    assert (entered, schema_of(copy_of(old))) == ([True], 1)


async def test_commits_that_a_killed_node_left_in_the_log_reach_the_journal_and_the_copy(old):
    program = (
        "import os, sqlite3, sys; db = sqlite3.connect(sys.argv[1], isolation_level=None);"
        "db.execute(\"INSERT INTO stream(name) VALUES ('late/1')\"); os._exit(0)"
    )
    await asyncio.to_thread(subprocess.check_call, [sys.executable, "-c", program, old])
    assert old.with_name(f"{old.name}-wal").stat().st_size > 0
    await open_and_close(old)
    for file in (old, copy_of(old)):
        assert sql(file, "SELECT count(*) FROM stream WHERE name = 'late/1'") == [(1,)]


@pytest.mark.parametrize("name", ["with space.db", "50%?#.db", "Zoë[1]*.db"])
async def test_a_journal_is_migrated_under_any_name_and_through_a_link(old, name):
    link = old.with_name(f"link {name}")
    link.symlink_to(old.rename(old.with_name(name)))
    await open_and_close(link)
    assert (link.is_symlink(), schema_of(link), schema_of(copy_of(link))) == (True, migrations.newest_schema(), 1)


MIGRATE_TOGETHER = """
import asyncio, multiprocessing, sys
from actorkit.journal.sqlite import SqliteJournal

async def open_and_close():
    journal = SqliteJournal(sys.argv[1])
    await journal.open(None)
    await journal.close()

def node():
    together.wait()
    asyncio.run(open_and_close())

context = multiprocessing.get_context("fork")
together = context.Barrier(6)
nodes = [context.Process(target=node) for _ in range(6)]
[node.start() for node in nodes]
[node.join() for node in nodes]
sys.exit(any(node.exitcode for node in nodes))
"""


@pytest.mark.slow
def test_six_processes_open_an_old_journal_at_once(old):
    output = subprocess.check_output([sys.executable, "-c", MIGRATE_TOGETHER, old], cwd=PROJECT, text=True)
    assert (output.count("journal.migrated"), schema_of(copy_of(old))) == (1, 1)


async def test_a_journal_that_an_old_node_has_open_is_left_alone(old):
    before = dump(old)
    with closing(sqlite3.connect(old)) as idle_node:
        idle_node.execute("SELECT * FROM meta").fetchall()
        with pytest.raises(ConfigurationError, match="another program"):
            await open_and_close(old, busy_timeout_s=0.05)
    assert dump(old) == before
    await open_and_close(old)


async def test_a_failed_migration_changes_nothing(old, monkeypatch):
    before, step = dump(old), migrations.MIGRATIONS[1]

    def disk_full(db, progress):
        step.apply(db, progress)
        raise sqlite3.OperationalError("database or disk is full")

    monkeypatch.setitem(migrations.MIGRATIONS, 1, step._replace(apply=disk_full))
    with pytest.raises(JournalUnavailable, match="disk is full"):
        await open_and_close(old)
    assert dump(old) == before


async def test_no_migration_without_a_copy(old):
    copy_of(old).mkdir()
    with pytest.raises(JournalUnavailable, match="unchanged"):
        await open_and_close(old)
    assert schema_of(old) == 1


async def test_a_damaged_outcome_does_not_stop_the_migration(old):
    sql(old, "UPDATE record SET outcome = substr(outcome, 1, 5) WHERE key = 'sale'")
    await open_and_close(old)
    assert sql(old, "SELECT length(outcome) FROM record WHERE key = 'sale'") == [(5,)]
    [(outcome,)] = sql(old, "SELECT outcome FROM record WHERE key = 'too early'")
    assert decode_outcome(outcome).code == "sold-out"


@pytest.mark.parametrize(("schema", "why"), [(3, "no release"), (99, "Install the newer version")])
async def test_an_unknown_schema_is_refused_and_left_alone(old, schema, why):
    sql(old, "UPDATE meta SET value = ? WHERE name = 'schema'", schema)
    before = dump(old)
    with pytest.raises(ConfigurationError, match=why):
        await open_and_close(old)
    assert dump(old) == before


KILLED_AT_EACH_POINT = """
import asyncio, os, shutil, signal, sqlite3, sys
from itertools import count
from actorkit.journal.sqlite import SqliteJournal, files, migrations, upgrade

migrations._ROWS_AT_ONCE, upgrade._PAGES_AT_ONCE = 500, 20
# One whole upgrade resolves the lazy imports, which each child would otherwise repeat.
asyncio.run(SqliteJournal(shutil.copy(sys.argv[1], f"{sys.argv[1]}.whole")).upgrade(lambda *_: None))
connect = sqlite3.connect
for last in count():
    file = shutil.copy(sys.argv[1], f"{sys.argv[1]}.{last}")
    if (child := os.fork()) == 0:
        points = count()
        def point(*_):
            if next(points) == last:
                os.kill(os.getpid(), signal.SIGKILL)
        def traced(*args, **options):
            db = connect(*args, **options)
            db.set_trace_callback(point)
            return db
        sqlite3.connect = traced
        files.sync = point
        asyncio.run(SqliteJournal(file).upgrade(point))
        point()
        os._exit(0)
    if (status := os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])) != -signal.SIGKILL:
        print(last)
        sys.exit(status)
"""


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(signal, "SIGKILL"), reason="platform: kills a process")
async def test_a_kill_at_any_point_loses_nothing(old):
    before = dump(old)
    command = [sys.executable, "-c", KILLED_AT_EACH_POINT, old]
    kills = int((await asyncio.to_thread(subprocess.check_output, command, cwd=PROJECT)).split()[-1])
    assert kills > 40
    await open_and_close(old)
    migrated = dump(old)
    for kill in range(kills):
        file = old.with_name(f"{old.name}.{kill}")
        await open_and_close(file)
        assert (dump(file), dump(copy_of(file))) == (migrated, before), kill


def test_check_tells_of_the_migration_and_upgrade_does_it(old):
    url = f"sqlite:///{old}"
    checked = actorkit("journal", "check", url)
    assert (checked.exit_code, "schema 1" in checked.output, schema_of(old)) == (0, True, 1)
    upgraded = actorkit("journal", "upgrade", url)
    assert upgraded.exit_code == 0, upgraded.output
    assert f"{RECORDS}/{RECORDS}" in upgraded.stderr
    assert f"{RECORDS:,} records" in actorkit("journal", "verify", url).output


def test_an_old_journal_is_backed_up_as_it_is_and_can_be_restored(old, tmp_path):
    url, backup = f"sqlite:///{old}", tmp_path / "backup.db"
    assert actorkit("journal", "backup", url, backup).exit_code == 0
    assert (schema_of(old), schema_of(backup)) == (1, 1)
    assert actorkit("journal", "upgrade", url).exit_code == 0
    assert actorkit("journal", "restore", url, backup).exit_code == 0
    assert schema_of(old) == 1
    assert f"{RECORDS:,} records" in actorkit("journal", "verify", url).output


def test_the_copy_can_be_restored_to_go_back(old):
    url, before = f"sqlite:///{old}", sql(old, "SELECT * FROM record")
    assert actorkit("journal", "upgrade", url).exit_code == 0
    assert actorkit("journal", "restore", url, copy_of(old)).exit_code == 0
    assert (schema_of(old), sql(old, "SELECT * FROM record")) == (1, before)


def test_restore_refuses_a_newer_backup_and_a_journal_in_use_by_old_nodes(old, tmp_path):
    url, backup = f"sqlite:///{old}", tmp_path / "backup.db"
    assert actorkit("journal", "backup", url, backup).exit_code == 0
    with closing(sqlite3.connect(old)) as idle_node:
        idle_node.execute("SELECT * FROM meta").fetchall()
        assert "Nodes are using" in actorkit("journal", "restore", url, backup).output
    sql(backup, "UPDATE meta SET value = 99 WHERE name = 'schema'")
    assert "schema 99" in actorkit("journal", "restore", url, backup).output
    assert list(tmp_path.glob("*.before-*")) == []


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=5,
)


@given(st.binary(max_size=16), VALUES, st.text(), st.text(), st.dictionaries(st.text(), VALUES, max_size=3))
def test_every_outcome_keeps_its_meaning(digest, reply, code, reason, details):
    outcome = decode_outcome(migrations._outcome_5(msgspec.msgpack.encode((digest, reply, code, reason, details))))
    assert (outcome.digest, msgspec.msgpack.decode(outcome.reply)) == (digest, reply)
    rejection = outcome.rejection()
    found = rejection and (rejection.code, rejection.reason, rejection.args, rejection.details)
    assert found == ((code, reason, (reason,), details) if code else None)


def test_an_old_key_is_recognised_after_a_parameter_was_added(old):
    def sell(self, units: int, times: int = 1, gift: bool = False) -> int: ...

    [(outcome,)] = sql(old, "SELECT outcome FROM record WHERE key = 'sale'")
    signature, digest = Signature("CornerShop", sell, {}), msgspec.msgpack.decode(outcome)[0]
    calls = [(3, 1, False), (3, 1, True), (3, 2, False), (4, 1, False)]
    assert [signature.is_digest_of(digest, call) for call in calls] == [True, False, False, False]
