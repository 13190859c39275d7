"""deploy/partitions without containers: its scripts and commands run here, on four servers on loopback."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from actorkit import ActorSystem
from actorkit._node.console.rendering import url
from tests.alerts.compose import NODES
from tests.alerts.prometheus import DEPLOY
from tests.node.console.bank import ConAccount
from tests.node.console.visitor import Visitor
from tests.partitions.operated import id_in
from tests.support.postgres import PostgresServer
from tests.support.waiting import block_until, until

pytestmark = pytest.mark.thorough

FOLDER = DEPLOY / "partitions"
TEXT = (FOLDER / "compose.yaml").read_text()
USER = "nobody" if os.geteuid() == 0 else None


def test_the_nodes_are_those_of_the_other_compose_file_and_all_files_exist():
    compose = yaml.safe_load(TEXT)
    services = compose["services"]
    for name, node in NODES.items():
        journal = {"ACTORKIT_JOURNAL": services["setup"]["environment"]["ACTORKIT_JOURNAL"]}
        assert services[name] == node | {"environment": node["environment"] | journal}
    for service in services.values():
        assert service.get("depends_on", {}).keys() <= services.keys()
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", ()))
        for source, *_ in (each.split(":") for each in service["volumes"]):
            assert source in compose["volumes"] or (FOLDER / source).is_file()
    build = services["setup"]["build"]
    assert (FOLDER / build["context"] / build["dockerfile"]).samefile(DEPLOY / "Dockerfile")


class Compose:
    """Does the work of Compose, and of the postgres image's entry point."""

    def __init__(self, opened):
        self._opened, self._ports, self.primaries = opened, {}, {}
        with ExitStack() as held:
            for name in set(re.findall(r"([\w-]+):5432", TEXT)):
                self._ports[name] = held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        local = re.sub(r"([\w-]+):5432", lambda found: f"127.0.0.1:{self._ports[found[1]]}", TEXT)
        self.services = yaml.safe_load(local)["services"]

    def start_primary(self, name):
        directory = self._opened.enter_context(tempfile.TemporaryDirectory(prefix="actorkit-postgres-"))
        server = self.primaries[name] = PostgresServer(Path(directory))
        with (server.data / "postgresql.conf").open("a") as settings:
            settings.write("listen_addresses = '127.0.0.1'\nunix_socket_directories = ''\nfsync = off\n")
        options, given = self._options(name, server.data), self.services[name]["environment"]
        user, password = given["POSTGRES_USER"], given["POSTGRES_PASSWORD"]
        sql = f"CREATE USER {user} SUPERUSER PASSWORD '{password}'\nCREATE DATABASE {user}\n"
        subprocess.run(["postgres", "--single", "postgres"], input=sql.encode(), check=True, **options)
        (server.data / "pg_hba.conf").write_text("host all all all scram-sha-256\n")
        subprocess.run(["sh", "-c", self._script(name)], check=True, **options)
        return self._start(name, ["postgres"], options)

    def start_standby(self, name):
        options = self._options(name, self.primaries[name.partition("-")[0]].directory / "standby")
        script = self._script(name).replace("pg_basebackup", "pg_basebackup --no-sync")  # Syncing takes many seconds.
        return self._start(name, ["sh", "-c", script, "sh", *self.services[name]["command"]], options)

    def _script(self, name):
        return (FOLDER / self.services[name]["volumes"][1].partition(":")[0]).read_text()

    def _options(self, name, data):
        server = self.primaries[name.partition("-")[0]]
        own = {"PGDATA": str(data), "PGPORT": str(self._ports[name]), "PATH": f"{server.programs}:{os.defpath}"}
        return {"env": self.services[name]["environment"] | own, "user": USER, "cwd": server.directory}

    def _start(self, name, command, options):
        process = self._opened.enter_context(subprocess.Popen(command, **options))
        self._opened.callback(process.send_signal, signal.SIGQUIT)
        kind, *check = self.services[name]["healthcheck"]["test"]

        def is_healthy():
            assert process.poll() is None
            return not subprocess.run(["sh", "-c"] * (kind == "CMD-SHELL") + check, check=False, **options).returncode

        block_until(is_healthy)
        return process


@pytest.fixture
def compose(tmp_path):
    with ExitStack() as opened:
        compose = Compose(opened)
        compose.running = {name: compose.start_primary(name) for name in ("db0", "db1")}
        compose.running |= {name: compose.start_standby(name) for name in ("db0-standby", "db1-standby")}
        setup = compose.services["setup"]
        script = setup["command"][0].replace("$$", "$")
        script = re.sub("/run/(actorkit|capacity)", str(tmp_path), script)
        environment = {**os.environ, **setup["environment"], "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
        for _ in range(2):  # Each `up` runs it.
            subprocess.run([*setup["entrypoint"], script], env=environment, check=True, timeout=120)
        assert (tmp_path / "token").read_text().strip()
        assert (tmp_path / "tokens").read_text().strip()
        yield compose


@pytest.mark.slow
@pytest.mark.heavy
async def test_a_node_names_the_partition_that_lacks_its_standby(compose):
    journal = compose.services["n1"]["environment"]["ACTORKIT_JOURNAL"]
    async with ActorSystem(journal, operations="127.0.0.1:0") as system:
        here, there = (system.get(ConAccount, id_in(n, "con-account")) for n in range(2))
        get = Visitor(system).get
        assert [await each.deposit(1) for each in (here, there)] == [1, 1]

        for number in 1, 0:
            name = f"db{number}-standby"
            await until(lambda: system.ready is None and not system.partition_problems)
            compose.running[name].send_signal(signal.SIGINT)
            await asyncio.to_thread(compose.running[name].wait)
            await until(lambda number=number: "requires a standby" in system.partition_problems.get(number, ""))
            ready = await get("/health/ready")
            assert (ready.status, f"Partition {number}" in ready.text) == (200, True)
            if number:
                assert list(json.loads(ready.html)["partition_problems"]) == ["1"]
                assert await here.deposit(1) == 2
                assert 'actorkit_partition_writable{partition="1"} 0' in (await get("/metrics")).text
                assert "Partition 1 has no standby" in (await get(url())).text
                assert "capacity:capacity" not in (await get(url("/cluster"))).html + ready.html
            await asyncio.to_thread(compose.start_standby, name)
        await until(lambda: system.ready is None and not system.partition_problems)
        assert await there.deposit(1) == 2
