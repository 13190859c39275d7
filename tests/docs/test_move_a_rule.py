"""The guide that moves stock out of a SQL application: orders and stock agree under traffic, kills and a restore."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from tests.cli.processes import environment
from tests.docs.pages import PROJECT, QUICK_PYTHONPATH, blocks, save_files
from tests.support.waiting import PATIENCE_S, block_until

pytestmark = pytest.mark.slow

PAGE = "how-to/move-a-rule-from-sql.md"
START, MOVE_IN, DUMP, RESTORE, MOVE_BACK = blocks(PAGE, "sh")
INIT, NODE = START.splitlines()
[MIGRATION] = blocks(PAGE, "sql")
OPENING = {"tea": 100_000, "jam": 20}
TABLES = """
    CREATE TABLE products (id text PRIMARY KEY, stock integer NOT NULL);
    CREATE TABLE orders (id text PRIMARY KEY, product text REFERENCES products, units integer, state text);
"""
TRAFFIC = """
import itertools, os, shop
from concurrent.futures import ThreadPoolExecutor

def customer(name):
    for number in itertools.count():
        if os.path.exists("enough"):
            return
        order = f"{name}{number}"
        for _repeat in range(2):
            shop.buy(order, ["tea", "jam"][number % 2], 1 + number % 3)
        if number % 3 == 0:
            shop.cancel(order)

with ThreadPoolExecutor() as threads:
    list(threads.map(customer, "abcd"))
"""
DIES_AFTER_ITS_COMMIT = """
import os, shop
shop.state_of = lambda *_: os.kill(os.getpid(), 9)
shop.buy("o-1", "tea", 3)
"""
DIES_BEFORE_ITS_COMMIT = """
import os, move, shop
with shop.sessions.begin() as session:
    move.move_in(session, "tea")
    os.kill(os.getpid(), 9)
"""
IN_AN_OUTER_TRANSACTION = """
import shop

engine = shop.sessions.kw["bind"]
for order, units, end in (("failed", 5, "rollback"), ("committed", 3, "commit")):
    with engine.connect() as request:
        request.begin()
        shop.sessions.configure(bind=request, join_transaction_mode="create_savepoint")
        assert shop.buy(order, "tea", units) == "pending"
        assert shop.stock_of("tea") == 100_000
        getattr(request, end)()
"""
STOCKS = "import json, shop; print(json.dumps({each: shop.stock_of(each) for each in ('tea', 'jam')}))"


class Shop:
    """A database, and the guide's processes on it."""

    def __init__(self, postgres, directory, ends):
        name = postgres.new_schema()
        postgres.make_database(name)
        self.url = postgres.url.replace("/postgres?", f"/{name}?")
        self.db = ends.enter_context(psycopg.connect(self.url, autocommit=True))
        self._directory = directory
        self._ends = ends
        path = os.pathsep.join([str(Path(sys.executable).parent), str(postgres.programs), os.environ["PATH"]])
        self._variables = environment() | {"ACTORKIT_JOURNAL": self.url, "HOME": str(directory), "PATH": path}
        self._variables["PYTHONPATH"] = QUICK_PYTHONPATH

    def start(self, *command, **options):
        process = subprocess.Popen(command, cwd=self._directory, env=self._variables, text=True, **options)
        self._ends.enter_context(process)
        self._ends.callback(process.kill)
        return process

    def run(self, *command):
        process = self.start(*command, stdout=subprocess.PIPE)
        output, _ = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, output
        return output

    def shell(self, script):
        self.run("sh", "-euc", script)

    def start_node(self):
        node = self.start(*NODE.split(), "--operations=", stdout=subprocess.PIPE)
        assert "runs" in node.stdout.readline()
        return node

    def value(self, query, *values):
        return self.db.execute(query, values).fetchone()[0]

    def count(self, state):
        return self.value("SELECT count(*) FROM orders WHERE state = %s", state)

    def wait_for_sales(self):
        before = self.count("confirmed")
        block_until(lambda: self.count("confirmed") > before + 10)

    def check(self):
        """Each unit is in stock, or in a confirmed order."""
        block_until(lambda: not self.count("pending"))
        stocks = json.loads(self.run("python", "-c", STOCKS))
        sold = "SELECT coalesce(sum(units), 0) FROM orders WHERE product = %s AND state = 'confirmed'"
        assert {each: left + self.value(sold, each) for each, left in stocks.items()} == OPENING
        assert min(stocks.values()) >= 0
        return stocks


@pytest.fixture
def new_shop(postgres, tmp_path):
    save_files(PAGE, tmp_path)
    with ExitStack() as ends:
        yield lambda: Shop(postgres, tmp_path, ends)


@pytest.fixture
def shop(new_shop):
    shop = new_shop()
    shop.db.execute(TABLES)
    for row in OPENING.items():
        shop.db.execute("INSERT INTO products VALUES (%s, %s)", row)
    for statement in MIGRATION.splitlines():
        shop.db.execute(statement)
    shop.shell(INIT)
    return shop


@pytest.mark.timeout(600)
def test_orders_and_stock_agree_after_an_outer_rollback_a_kill_between_the_commits_and_a_restore(shop, new_shop):
    node = shop.start_node()
    shop.shell(MOVE_IN)
    shop.run("python", "-c", IN_AN_OUTER_TRANSACTION)
    block_until(lambda: not shop.count("pending"))
    assert shop.db.execute("SELECT id, state FROM orders").fetchall() == [("committed", "confirmed")]
    node.kill()
    assert shop.start("python", "-c", DIES_AFTER_ITS_COMMIT).wait(PATIENCE_S) == -signal.SIGKILL

    with psycopg.connect(shop.url) as blocker:
        blocker.execute("SELECT FROM orders FOR UPDATE")
        node = shop.start_node()
        waits = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND starts_with(query, %s)"
        block_until(lambda: shop.value(waits, "UPDATE orders"))
        assert json.loads(shop.run("python", "-c", STOCKS))["tea"] == OPENING["tea"] - 6
        assert shop.count("pending") == 1
        shop.shell(DUMP)
        node.kill()
        node.wait()

    restored = new_shop()
    restored.shell(RESTORE)
    for each in (shop, restored):
        each.start_node()
        assert each.check()["tea"] == OPENING["tea"] - 6


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_a_move_that_cannot_finish_changes_nothing_and_can_be_repeated(shop):
    def fails(script):
        return shop.start("sh", "-c", script).wait(PATIENCE_S) != 0

    def moved():
        return shop.value("SELECT count(*) FROM products WHERE moved")

    shop.start_node()
    with psycopg.connect(shop.url) as overlooked_writer:
        overlooked_writer.execute("UPDATE products SET stock = stock")
        assert fails(MOVE_IN)
    assert shop.start("python", "-c", DIES_BEFORE_ITS_COMMIT).wait(PATIENCE_S) == -signal.SIGKILL
    assert moved() == 0
    shop.run("python", "-c", "import shop; shop.buy('o-1', 'tea', 3)")
    shop.shell(MOVE_IN)
    shop.db.execute("INSERT INTO orders VALUES ('stuck', 'tea', 1, 'pending')")
    assert fails(MOVE_BACK)
    assert moved() == 2
    shop.db.execute("DELETE FROM orders WHERE id = 'stuck'")
    shop.shell(MOVE_BACK)
    assert shop.check()["tea"] == OPENING["tea"] - 3


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_products_move_in_and_back_under_traffic_with_a_kill_and_a_backup(shop, new_shop, tmp_path):
    node = shop.start_node()
    traffic = shop.start("python", "-c", TRAFFIC)
    for script in (MOVE_IN, MOVE_IN, MOVE_BACK, MOVE_BACK, MOVE_IN, DUMP):
        shop.wait_for_sales()
        shop.shell(script)
    with pytest.raises(psycopg.errors.CheckViolation):
        shop.db.execute("UPDATE products SET stock = stock + 1")
    node.kill()
    shop.start_node()
    shop.wait_for_sales()
    shop.shell(MOVE_BACK)
    shop.wait_for_sales()
    (tmp_path / "enough").touch()
    assert traffic.wait(PATIENCE_S) == 0
    assert shop.check() == dict(shop.db.execute("SELECT id, stock FROM products").fetchall())
    assert shop.count("cancelled")
    assert shop.count("rejected")
    assert not shop.value("SELECT count(*) FROM orders WHERE product = 'tea' AND state = 'rejected'")

    restored = new_shop()
    restored.shell(RESTORE)
    restored.start_node()
    stocks = restored.check()
    restored.shell(MOVE_BACK + MOVE_IN)
    assert restored.check() == stocks


CANCELS_AT_EACH_STEP = """
import pytest, shop, stock
from actorkit import Rejected, step_hook
from actorkit.testing import in_memory
from shop import client, sessions, sql
from sqlalchemy.orm import Session

engine, db = sessions.kw["bind"], stock.db
{recipe}

tea = client.get(stock.Item, "tea")

@pytest.fixture(autouse=True)
def moved(deliver):
    with sessions.begin() as session:
        sql(session, "UPDATE products SET moved = true, stock = 0")
    client(tea.add(10))

@pytest.mark.parametrize(
    ("units", "state", "at", "ends_as", "left"),
    [
        (-3, "confirmed", "start", "rejected", 10),
        (-3, "confirmed", "find_order", "rejected", 10),
        (-3, "confirmed", "set_state", "confirmed", 7),
        (-11, "confirmed", "never", "rejected", 10),
        (3, "cancelled", "start", "confirmed", 10),
        (3, "cancelled", "find_order", "confirmed", 10),
        (3, "cancelled", "set_state", "cancelled", 13),
    ],
)
def test_a_cancelled_run(deliver, request, units, state, at, ends_as, left):
    run = client.get(stock.settle, "r")

    @step_hook
    def cancel(attempt):
        if attempt.step == at:
            try:
                client(run.cancel())
            except Rejected:
                assert at == "set_state"
        yield

    request.addfinalizer(cancel.remove)
    with sessions.begin() as session:
        sql(session, "INSERT INTO orders VALUES ('o', 'tea', 3, 'pending')")
        client.send(run.start("o", "tea", units, state), within=session)
        if at == "start":
            client.send(run.cancel(), within=session)
    deliver()
    assert shop.state_of("o") == ends_as
    assert client(tea.left()) == left

def test_no_row(deliver):
    with sessions.begin() as session:
        client.send(client.get(stock.settle, "r").start("o", "tea", -3, "confirmed"), within=session)
    with pytest.raises(AssertionError, match="held.*There is no order o"):
        deliver()
    assert client(tea.left()) == 10
"""


def test_a_cancelled_run_ends_and_leaves_order_and_stock_in_agreement(shop, tmp_path):
    [recipe, _] = blocks("how-to/test-with-rollbacks.md", "py")
    (tmp_path / "test_shop.py").write_text(CANCELS_AT_EACH_STEP.format(recipe=recipe))
    assert "8 passed" in shop.run("python", "-m", "pytest", "-p", "no:schemathesis", "test_shop.py")


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_the_files_pass_mypy(tmp_path):
    save_files(PAGE, tmp_path)
    command = [sys.executable, "-m", "mypy", "--strict", "--follow-imports=silent", "stock.py", "shop.py", "move.py"]
    variables = os.environ | {"MYPYPATH": str(PROJECT)}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
