"""Data that a release stored opens in the working tree, whole, and its pending work is finished."""

import json
import os
import subprocess
import sys

import pytest

from tests.compatibility.history import CLUSTER_RELEASES, JOURNALS, PROJECT, unpack_data


def run(commit, *arguments, **environment):
    """Runs a program of the release's folder. Its own process keeps its entity types away from other tests."""
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), **environment}
    command = [sys.executable, *arguments]
    done = subprocess.run(command, cwd=JOURNALS / commit, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_a_journal_of_5eb834a_has_its_states_history_and_idempotency_keys(tmp_path):
    journal = unpack_data("5eb834a", tmp_path) / "journal.db"
    expected = json.loads((JOURNALS / "5eb834a" / "expected.json").read_text())
    assert json.loads(run("5eb834a", "app.py", journal)) == expected
    assert json.loads(run("5eb834a", "app.py", journal)) == expected, "after the migration"


@pytest.mark.timeout(300)
@pytest.mark.parametrize("source", ["sqlite", pytest.param("backup", marks=pytest.mark.slow)])
def test_pending_work_of_7f5fd7a_on_sqlite_is_finished(tmp_path, source):
    assert "OK: " in run("7f5fd7a", "read.py", unpack_data("7f5fd7a", tmp_path), ONLY=source)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_pending_work_of_e6edec2_on_sqlite_is_finished(tmp_path):
    assert "OK: " in run("e6edec2", "read.py", unpack_data("e6edec2", tmp_path), ONLY="sqlite")


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("commit", CLUSTER_RELEASES)
def test_pending_work_on_postgres_is_finished(tmp_path, postgres, commit):
    dump = unpack_data(commit, tmp_path) / "postgresql.sql"
    psql = [postgres.programs / "psql", "-q", "-v", "ON_ERROR_STOP=1", "-f", dump, postgres.url]
    subprocess.run(psql, check=True, stdout=subprocess.DEVNULL)
    assert "OK: " in run(commit, "read.py", tmp_path, ONLY="postgresql", PG_URL=postgres.url)
