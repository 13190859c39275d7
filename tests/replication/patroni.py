"""Runs deploy/patroni on loopback: three servers, each with etcd, Patroni and PostgreSQL.

Only addresses, directories and passwords differ from the shipped files.
"""

import os
import pwd
import re
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import aiohttp
import psutil

from tests.processes.ports import free_port
from tests.replication.kit import USER
from tests.support.postgres import programs_for
from tests.support.programs import directory_of

PROJECT = Path(__file__).parents[2]
DEPLOY = PROJECT / "deploy" / "patroni"


def python_for_patroni(directory):
    """Returns this interpreter, or a new one with Patroni in ``directory`` if USER may not run this one."""
    with suppress(PermissionError, subprocess.CalledProcessError):
        subprocess.run([sys.executable, "-c", "import patroni"], user=USER, cwd="/", check=True, capture_output=True)
        return sys.executable
    subprocess.run([sys.executable, "-m", "tests.support.programs", "python", directory / "python"], check=True)
    python = directory / "python" / "bin" / "python"
    install = ["--python", python, "install", "--quiet", "--constraint", PROJECT / "requirements.lock"]
    subprocess.run([sys.executable, "-m", "pip", *install, "patroni[etcd3,psycopg3]"], check=True)
    return python


class Server:
    def __init__(self, name, directory, environment, commands):
        self.name = name
        self.directory = directory
        self.environment = environment
        self.address = environment["PATRONI_POSTGRESQL_CONNECT_ADDRESS"]
        self.api = f"http://{environment['PATRONI_RESTAPI_CONNECT_ADDRESS']}"
        self._commands = commands
        self._started = []

    def start(self):
        for name, command in self._commands.items():
            with (self.directory / f"{name}.log").open("ab") as log:
                options = {"env": self.environment, "cwd": self.directory, "user": USER}
                self._started.append(psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **options))

    def _processes(self):
        """Patroni detaches PostgreSQL, so the postmaster is found through its data directory."""
        roots = list(self._started)
        data = Path(self.environment["PATRONI_POSTGRESQL_DATA_DIR"])
        with suppress(OSError, IndexError, psutil.Error):
            postmaster = psutil.Process(abs(int((data / "postmaster.pid").read_text().split()[0])))
            if Path(postmaster.cwd()) == data.resolve():
                roots.append(postmaster)
        found = list(roots)
        for root in roots:
            with suppress(psutil.NoSuchProcess):
                found += root.children(recursive=True)
        return found

    def _signal(self, method):
        for process in self._processes():
            with suppress(psutil.NoSuchProcess):
                getattr(process, method)()

    def freeze(self):
        """Like a paused virtual machine: connections stay open and get no answer."""
        # The second pass finds processes that were forked during the first.
        self._signal("suspend")
        self._signal("suspend")

    def thaw(self):
        self._signal("resume")

    def kill(self):
        self.freeze()
        self._signal("kill")
        for process in self._started:
            process.wait(60)
        self._started = []


class Cluster:
    def __init__(self, directory):
        self.password = secrets.token_hex(8)
        etcd = directory_of("etcd") / "bin" / "etcd"
        if not etcd.exists():
            subprocess.run([sys.executable, "-m", "tests.support.programs", "etcd", directory_of("etcd")], check=True)
        directory.chmod(0o755)
        # Copies, because USER may be unable to read the project's directory.
        shutil.copy(etcd, directory)
        shutil.copy(DEPLOY / "patroni.yml", directory)
        programs = programs_for(directory, USER)
        patroni = [python_for_patroni(directory), "-m", "patroni", directory / "patroni.yml"]
        commands = {"etcd": [directory / "etcd"], "patroni": patroni}
        ports = defaultdict(free_port)
        this, others = (DEPLOY / "server.env").read_text().split("# All servers.")
        self.servers = []
        for number in (1, 2, 3):
            name = f"db{number}"
            home = directory / name
            home.mkdir()
            if USER:
                os.chown(home, pwd.getpwnam(USER).pw_uid, -1)
            text = this.replace("db1", name).replace("10.0.0.1", f"10.0.0.{number}") + others
            text = re.sub(r"10\.0\.0\.\d:\d+", lambda address: f"127.0.0.1:{ports[address[0]]}", text)
            text = text.replace("/var/lib", str(home)).replace("CHANGE-ME", self.password)
            environment = dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))
            environment |= {"PATRONI_POSTGRESQL_BIN_DIR": str(programs), "PATH": os.defpath, "HOME": str(home)}
            self.servers.append(Server(name, home, environment, commands))

    def url(self, user="postgres", database="postgres"):
        return f"postgresql://{user}:{self.password}@{','.join(server.address for server in self.servers)}/{database}"

    async def with_role(self, role):
        """The servers whose Patroni answers 200 to this health check, such as ``primary`` or ``quorum``."""
        found = []
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2)) as http:
            for server in self.servers:
                with suppress(aiohttp.ClientError, TimeoutError):
                    async with http.get(f"{server.api}/{role}") as response:
                        if response.status == 200:
                            found.append(server)
        return found

    async def switch_over(self, leader):
        headers = {"Authorization": aiohttp.encode_basic_auth("patroni", self.password)}
        request = aiohttp.request("POST", f"{leader.api}/switchover", json={"leader": leader.name}, headers=headers)
        async with request as response:
            # 503 means that Patroni stopped waiting for the result, as it does on a busy machine.
            assert response.status in (200, 503), await response.text()


@contextmanager
def running_cluster() -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="actorkit-patroni-", ignore_cleanup_errors=True) as directory:
        cluster = Cluster(Path(directory))
        try:
            for server in cluster.servers:
                server.start()
            yield cluster
        except BaseException:
            for log in sorted(Path(directory).glob("*/patroni.log")):
                print(f"{log}:\n{log.read_text()[-4000:]}")
            raise
        finally:
            for server in cluster.servers:
                server.kill()
