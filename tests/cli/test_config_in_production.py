"""A node and the operator's commands run from one file, as real processes."""

import shutil
import sqlite3
import subprocess
from contextlib import closing

import pytest

from tests.cli.processes import ACTORKIT, finished, started, write_shop
from tests.support.postgres import running_server
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

PARTS = """
import asyncio, pathlib
from actorkit.projection import Table, key, on
from shop.domain import Item, Sold

class Sales(Table):
    item: str = key()
    units: int = 0

    @on(Sold)
    def sold(self, event: Sold) -> None:
        self.units += event.units

ALL = [Sales]

async def sell(system, fence):
    "Sells one pen for each file that appears."
    while True:
        for order in pathlib.Path().glob("*.order"):
            await system.get(Item, "pen").sell.options(idempotency_key=order.name)(1)
            order.unlink()
        await asyncio.sleep(0.02)

def password():
    return pathlib.Path("password").read_text().strip()
"""
NODE = """
modules = ["shop.domain"]
task = ["shop.parts:sell"]
projections = ["shop.parts:ALL"]
name = "n1"
shards = 4
"""


@pytest.fixture
def project(tmp_path):
    write_shop(tmp_path)
    (tmp_path / "shop" / "parts.py").write_text(PARTS)
    return tmp_path


def test_a_node_runs_the_tasks_and_projections_of_its_file(project):
    urls = 'journal = "sqlite:///shop.db"\ndatabase = "sqlite:///reports.db"\n'
    (project / "actorkit.toml").write_text(NODE + urls + "[projection]\nevents_max = 100\n")

    def rows():
        with closing(sqlite3.connect(project / "reports.db")) as reports:
            return reports.execute("SELECT item, units FROM sales").fetchall()

    with started([*ACTORKIT, "node", "--config", "actorkit.toml"], project) as node:
        assert node.stdout.readline().startswith("n1 runs"), node.stderr.read()
        (project / "1.order").touch()
        block_until(lambda: rows() == [("pen", 1)])
        assert "sales" in finished([*ACTORKIT, "projection", "list", "--config", "actorkit.toml"], project).stdout
    assert node.returncode == 0
    with started([*ACTORKIT, "projection", "run", "shop.parts:Sales", "--config", "actorkit.toml"], project) as alone:
        assert alone.stdout.readline().startswith("Running"), alone.stderr.read()
    assert alone.returncode == 0


@pytest.mark.heavy
def test_a_node_whose_tables_cannot_be_opened_says_so_and_leaves(project):
    urls = 'journal = "sqlite:///shop.db"\ndatabase = "sqlite:///missing/reports.db"\n'
    (project / "actorkit.toml").write_text(NODE + urls)
    ended = finished([*ACTORKIT, "node", "--config", "actorkit.toml"], project)
    assert ended.returncode == 1
    assert "missing/reports.db" in ended.stderr.splitlines()[-1]
    assert "Traceback" not in ended.stderr
    assert "n1" not in finished([*ACTORKIT, "members", "--config", "actorkit.toml"], project).stdout


@pytest.mark.heavy
def test_nodes_and_commands_follow_a_rotating_password(project, monkeypatch):
    with running_server() as server:

        def sql(statement):
            psql = [server.programs / "psql", "-Atq", "-h", server.directory, "-U", "postgres", "-c", statement]
            return subprocess.run(psql, check=True, capture_output=True, text=True).stdout.strip()

        sql("CREATE ROLE nodes LOGIN SUPERUSER PASSWORD 'first secret'")
        (server.data / "pg_hba.conf").write_text("local all postgres trust\nlocal all all scram-sha-256\n")
        sql("SELECT pg_reload_conf()")
        url = server.url.replace("user=postgres", "user=nodes")
        (project / "password").write_bytes(b"first secret\r\n")
        (project / "actorkit.toml").write_text(
            f'{NODE}journal = "{url}"\ndatabase = "{url}"\n'
            'journal_password_file = "password"\ndatabase_password_function = "shop.parts:password"\n'
        )
        monkeypatch.setenv("PATH", str(server.programs), prepend=":")

        def operator(*arguments):
            return finished([*ACTORKIT, *arguments, "--config", "actorkit.toml"], project)

        with started([*ACTORKIT, "node", "--config", "actorkit.toml", "--log-level", "error"], project) as node:
            assert node.stdout.readline().startswith("n1 runs"), node.stderr.read()
            (project / "1.order").touch()
            block_until(lambda: sql("SELECT units FROM sales") == "1")

            sql("ALTER ROLE nodes PASSWORD 'second secret'")
            (project / "rotated").write_text("second secret\n")
            (project / "rotated").replace(project / "password")
            sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'nodes'")
            (project / "2.order").touch()
            block_until(lambda: sql("SELECT units FROM sales") == "2", within_s=120)

            assert "n1" in operator("members").stdout
            backup = operator("journal", "backup", "backup")
            assert backup.returncode == 0, backup.stderr
            compared = operator("diff", "--before", ".")
            assert compared.returncode == 0, compared.stderr
            # Another URL may be another server or role, so it does not get the password.
            assert operator("members", "--journal", f"{url}&application_name=other").returncode == 1
            node.terminate()
            output = "".join(node.communicate())
        assert node.returncode == 0
        assert "secret" not in output
        assert not any(b"second secret" in file.read_bytes() for file in (project / "backup").glob("*.json"))


JOBS = """
import asyncio, pathlib
from actorkit import Run, Workers, step, workflow

@step(on=Workers("cpu"))
def double(number: int) -> int:
    return 2 * number

@workflow
async def doubling(run: Run) -> int:
    return await double(21)

async def begin(system, fence):
    pathlib.Path(f"got-{await system.get(doubling, 'd')()}").touch()
    await asyncio.Event().wait()
"""
WITH_TLS = """
journal = "sqlite:///shop.db"
modules = ["shop.domain", "shop.jobs"]
tls_certificate = "node.pem"
tls_key = "node.key"
tls_authority = "node.pem"
[node]
task = "shop.jobs:begin"
shards = 4
[worker]
serve = ["cpu=1"]
"""


@pytest.mark.heavy
@pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not on the PATH")
def test_a_worker_and_an_operators_command_reach_a_node_with_the_tls_of_the_file(project):
    certificate = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout node.key -out node.pem"
    names = ["-subj", "/CN=node", "-addext", "subjectAltName=IP:127.0.0.1"]
    subprocess.run([*certificate.split(), *names], cwd=project, check=True, capture_output=True)
    (project / "shop" / "jobs.py").write_text(JOBS)
    (project / "actorkit.toml").write_text(WITH_TLS)
    config = ("--config", "actorkit.toml")
    with started([*ACTORKIT, "node", *config], project) as node:
        assert " runs " in node.stdout.readline(), node.stderr.read()
        with started([*ACTORKIT, "worker", *config], project) as worker:
            assert worker.stdout.readline().endswith(" serves cpu=1\n"), worker.stderr.read()
            block_until((project / "got-42").exists, within_s=120)
            paused = finished([*ACTORKIT, "runs", *config, "pause", "--whole-workflow", "doubling"], project)
            assert paused.stdout == "workflow doubling paused\n", paused.stderr
