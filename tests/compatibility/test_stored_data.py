"""Data that a release stored opens in the working tree, whole, and its pending work is finished.

Each change opens the previous release's data, and the oldest data of each kind of store, which passes every migration.
The release check opens the rest.
"""

import json
import os
import subprocess
import sys

import pytest

from tests.compatibility.history import JOURNALS, PROJECT, unpack_data, with_previous

pytestmark = pytest.mark.thorough


def run(release, *arguments, **environment):
    """Runs a program of the release's folder. Its own process keeps its entity types away from other tests."""
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), **environment}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=JOURNALS / release, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def reader_of(release):
    if release == "0.5.0":
        return JOURNALS.with_name("read_0_5_0.py")
    return "read.py"


def test_a_journal_of_0_1_0_has_its_states_history_and_idempotency_keys(tmp_path):
    journal = unpack_data("0.1.0", tmp_path) / "journal.db"
    expected = json.loads((JOURNALS / "0.1.0" / "expected.json").read_text())
    assert json.loads(run("0.1.0", "app.py", journal)) == expected
    assert json.loads(run("0.1.0", "app.py", journal)) == expected, "after the migration"


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("source", ["sqlite", pytest.param("backup", marks=pytest.mark.long)])
def test_pending_work_of_0_1_1_on_sqlite_is_finished(tmp_path, source):
    assert "OK: " in run("0.1.1", "read.py", unpack_data("0.1.1", tmp_path), ONLY=source)


@pytest.mark.slow
@pytest.mark.old_release
@pytest.mark.timeout(300)
def test_pending_work_of_0_2_0_on_sqlite_is_finished(tmp_path):
    assert "OK: " in run("0.2.0", "read.py", unpack_data("0.2.0", tmp_path), ONLY="sqlite")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.long_cases("0.2.0")
@pytest.mark.parametrize("release", ["0.1.1", "0.2.0"])
def test_pending_work_on_postgres_is_finished(tmp_path, postgres, release):
    dump = unpack_data(release, tmp_path) / "postgresql.sql"
    psql = [postgres.programs / "psql", "-q", "-v", "ON_ERROR_STOP=1", "-f", dump, postgres.url]
    subprocess.run(psql, check=True, stdout=subprocess.DEVNULL)
    assert "OK: " in run(release, "read.py", tmp_path, ONLY="postgresql", PG_URL=postgres.url)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "release", with_previous("0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0")
)
def test_transactions_and_pending_work_on_sqlite_are_finished(tmp_path, release):
    assert "OK: " in run(release, reader_of(release), unpack_data(release, tmp_path), "sqlite")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_tables_that_another_python_has_written_are_rebuilt_with_the_same_values(tmp_path):
    assert "OK: " in run("0.9.0", "read.py", unpack_data("0.9.0", tmp_path), "sqlite", REBUILDS_TABLES="1")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.heavy_cases("0.4.0-partitions", "0.[56789].0-postgresql", "0.[56789].0-partitions", "0.1[01].0-partitions")
@pytest.mark.long_cases("0.3.0-postgresql", "*backup")
@pytest.mark.parametrize(
    ("release", "source"),
    [
        ("0.3.0", "postgresql"),
        ("0.3.0", "partitions"),
        ("0.3.0", "backup"),
        pytest.param("0.4.0", "postgresql", marks=pytest.mark.old_release),
        ("0.4.0", "partitions"),
        ("0.4.0", "postgresql-backup"),
        ("0.4.0", "partitions-backup"),
        ("0.5.0", "postgresql"),
        ("0.5.0", "partitions"),
        ("0.5.0", "partitions-backup"),
        ("0.6.0", "postgresql"),
        ("0.6.0", "partitions"),
        ("0.6.0", "partitions-backup"),
        ("0.7.0", "postgresql"),
        ("0.7.0", "partitions"),
        ("0.7.0", "partitions-backup"),
        ("0.8.0", "postgresql"),
        ("0.8.0", "partitions"),
        ("0.8.0", "partitions-backup"),
        ("0.9.0", "postgresql"),
        ("0.9.0", "partitions"),
        ("0.9.0", "partitions-backup"),
        pytest.param("0.10.0", "postgresql", marks=pytest.mark.old_release),
        ("0.10.0", "partitions"),
        ("0.10.0", "partitions-backup"),
        ("0.11.0", "postgresql"),
        ("0.11.0", "partitions"),
        ("0.11.0", "partitions-backup"),
    ],
)
def test_transactions_and_pending_work_on_postgres_are_finished(tmp_path, postgres, release, source):
    database = postgres.new_schema()
    postgres.make_database(database)
    environment = {"PGHOST": str(postgres.directory), "PGUSER": "postgres", "PGDATABASE": database}
    environment["PATH"] = f"{postgres.programs}{os.pathsep}{os.environ['PATH']}"
    assert "OK: " in run(release, reader_of(release), unpack_data(release, tmp_path), source, **environment)
