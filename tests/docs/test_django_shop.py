"""A Django project with ATOMIC_REQUESTS follows the guides, on PostgreSQL."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from tests.cli.processes import environment
from tests.docs.pages import QUICK_PYTHONPATH, save_files
from tests.support.waiting import PATIENCE_S, block_until

pytestmark = pytest.mark.slow

REQUESTS = """
from django.test import Client as Browser
from shop.models import Product
from shop.stock import Item, client

Product.objects.create(id="tea", stock=0, moved=True)
client(client.get(Item, "tea").add(10))
assert Browser(raise_request_exception=False).post("/buy/failed/tea/5?fail").status_code == 500
"""
BUY = "from django.test import Client; assert Client().post('/buy/a/tea/3').content == b'pending'"
LEFT = "from shop.stock import Item, client; print(client(client.get(Item, 'tea').left()))"


class Project:
    def __init__(self, postgres, directory, ends):
        shutil.copytree(Path(__file__).with_name("django_shop"), directory)
        save_files("how-to/test-with-rollbacks.md", directory)
        name = postgres.new_schema()
        postgres.make_database(name)
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": name}
        database |= {"USER": "postgres", "HOST": str(postgres.directory)}
        self.url = postgres.url.replace("/postgres?", f"/{name}?")
        self.variables = environment() | {"ACTORKIT_JOURNAL": self.url, "SHOP_DATABASE": json.dumps(database)}
        self.variables["DJANGO_SETTINGS_MODULE"] = "settings"
        self.variables["PYTHONPATH"] = QUICK_PYTHONPATH
        self._directory = directory
        self._ends = ends

    def run(self, *command):
        done = subprocess.run(
            [sys.executable, "-m", *command],
            cwd=self._directory,
            env=self.variables,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    def shell(self, code):
        return self.run("django", "shell", "--verbosity=0", "-c", code).stdout

    def start_node(self):
        command = [Path(sys.executable).with_name("actorkit"), "node", "node", "--operations="]
        node = subprocess.Popen(command, cwd=self._directory, env=self.variables, stdout=subprocess.PIPE, text=True)
        self._ends.enter_context(node)
        self._ends.callback(node.kill)
        assert "runs" in node.stdout.readline()
        return node


@pytest.fixture
def project(postgres, tmp_path):
    with ExitStack() as ends:
        yield Project(postgres, tmp_path / "project", ends)


def test_its_test_cases_pass_and_never_open_the_real_journal(project):
    assert "Ran 8 tests" in project.run("django", "test", "--noinput").stderr
    with psycopg.connect(project.url) as db:
        assert db.execute("SELECT to_regnamespace('actorkit')").fetchone() == (None,)


def test_its_tests_pass_under_pytest_django(project):
    project.variables["ACTORKIT_JOURNAL"] = "memory://"
    done = project.run("pytest", "-p", "no:schemathesis", "shop/tests.py", "shop/with_fixtures.py")
    assert "10 passed" in done.stdout


def test_a_failed_request_takes_nothing_and_a_kill_between_the_commits_loses_nothing(project):
    project.run("django", "migrate", "--run-syncdb")
    node = project.start_node()
    project.shell(REQUESTS)
    node.kill()
    project.shell(BUY)

    with psycopg.connect(project.url, autocommit=True) as db:
        with psycopg.connect(project.url) as blocker:
            blocker.execute("SELECT FROM shop_order FOR UPDATE")
            node = project.start_node()
            waits = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND starts_with(query, 'UPDATE')"
            block_until(lambda: db.execute(waits).fetchone())
            assert project.shell(LEFT).split()[-1] == "7"
            node.kill()
            node.wait()
        orders = "SELECT id, state FROM shop_order"
        assert db.execute(orders).fetchall() == [("a", "pending")]
        project.start_node()
        block_until(lambda: db.execute(orders).fetchall() == [("a", "confirmed")])
    assert project.shell(LEFT).split()[-1] == "7"
