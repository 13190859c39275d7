"""Follows "Run a cluster" and "Go to production" with real servers. Only addresses and paths are replaced."""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import tomllib
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from urllib.error import HTTPError

import pytest

from tests.alerts.prometheus import RULES, promtool
from tests.cli.processes import environment
from tests.docs.pages import blocks, save_files
from tests.support.programs import required
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

CLUSTER = "how-to/run-a-cluster.md"
PRODUCTION = "how-to/go-to-production.md"
NGINX = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    %s
}
"""


def block(page, language, word=""):
    [found] = [each for each in blocks(page, language) if word in each]
    return found


class Site:
    """The reader's machine."""

    def __init__(self, directory, postgres, opened):
        self.directory = directory
        self._opened = opened
        postgres.make_database("store_test")
        self._replacements = {
            "postgresql://nodes@db/store?sslmode=verify-full": postgres.url,
            "postgresql://nodes@db/store": postgres.url,
            "postgresql://staging@test/store_test": shlex.quote(postgres.url.replace("/postgres?", "/store_test?")),
            "/run/secrets/db": str(directory / "password"),
        }
        for port in (8000, 8081, 8082, 8083, 9181, 9182, 9183):
            # The port stays reserved: a bound socket that does not listen lets a server bind it too.
            reserved = opened.enter_context(socket.socket())
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            self._replacements[f"127.0.0.1:{port}"] = f"127.0.0.1:{reserved.getsockname()[1]}"
        export, *starts = block(CLUSTER, "sh", "--name n1").splitlines()
        self._starts = {each.split()[3]: self.here(each).split()[:-1] for each in starts}
        self._environment = environment() | dict(each.split("=") for each in export.split()[1:])
        self._environment["PATH"] = f"{Path(sys.executable).parent}:{postgres.programs}:{os.environ['PATH']}"
        self._environment["HOME"] = str(directory)
        self._environment["ACTORKIT_LISTEN"] = "127.0.0.1:0"
        self._environment["ACTORKIT_LEAVE_DELAY_S"] = "0"  # nginx does not ask whether a node is ready.
        self.nodes = {}

    def here(self, text):
        return re.sub("|".join(map(re.escape, self._replacements)), lambda found: self._replacements[found[0]], text)

    def shell(self, script):
        command = ["sh", "-euc", self.here(script)]
        done = subprocess.run(command, cwd=self.directory, env=self._environment, capture_output=True, timeout=120)
        assert done.returncode == 0, (done.stdout + done.stderr).decode()
        return done.stdout.decode()

    def spawn(self, name, command):
        log = self._opened.enter_context((self.directory / f"{name}.log").open("a"))
        process = subprocess.Popen(command, cwd=self.directory, env=self._environment, stdout=log, stderr=log)
        self._opened.callback(process.wait)
        self._opened.callback(process.kill)
        return process

    def start(self, name):
        self.nodes[name] = self.spawn(name, self._starts[name])

    def wait_until_ready(self, name):
        check = block(PRODUCTION, "sh", "/health/ready").splitlines()[-1]
        self.shell(check.replace("127.0.0.1:9180", self._starts[name][-1]))

    def request(self, path, body=None, key=None):
        headers = {"Authorization": "Bearer change-me", "Content-Type": "application/json"}
        if key is not None:
            headers["Idempotency-Key"] = key
        request = urllib.request.Request(self.here(f"http://127.0.0.1:8000{path}"), body, headers)
        with urllib.request.urlopen(request, timeout=60) as response:
            return json.load(response)

    def view(self):
        return {entry["id"]: entry["value"] for entry in self.request("/item/sales")["entries"]}


@pytest.mark.timeout(600)
def test_from_an_empty_folder_to_a_rolling_deploy(postgres, tmp_path):
    nginx = required("nginx")
    required("curl")
    with ExitStack() as opened:
        site = Site(tmp_path, postgres, opened)
        save_files(CLUSTER, tmp_path)
        (tmp_path / "actorkit.toml").write_text(site.here(block(CLUSTER, "toml")))
        for name in ("n1", "n2", "n3"):
            site.start(name)
        for name in site.nodes:
            site.wait_until_ready(name)
        prefix = tmp_path / "nginx"  # nginx changes the owner of this folder.
        prefix.mkdir()
        (prefix / "nginx.conf").write_text(NGINX % site.here(block(CLUSTER, "nginx")))
        site.spawn("nginx", [nginx, "-p", prefix, "-c", "nginx.conf", "-e", "stderr"])
        block_until((prefix / "nginx.pid").exists)
        assert site.shell(block(CLUSTER, "sh", "curl")).startswith("2")
        block_until(lambda: site.view() == {"pen": 2})

        configure_for_production(site)
        site.shell(block(PRODUCTION, "sh", "journal backup"))
        assert "All are present" in site.shell(block(PRODUCTION, "sh", "journal restore"))
        check_prometheus(site)
        change_the_event(site)
        sold = deploy_under_load(site)
        block_until(lambda: site.view() == {"pen": 2 + sold})

        assert "n3 has left" in site.shell(block(CLUSTER, "sh", "drain"))
        assert site.nodes["n3"].wait(60) == 0


def configure_for_production(site):
    text = site.here("".join(blocks(PRODUCTION, "toml")))
    assert tomllib.loads(text)["leave_delay_s"] == 5
    (site.directory / "actorkit.toml").write_text(text)
    (site.directory / "password").write_text("not-checked\n")


def check_prometheus(site):
    site.shell(block(PRODUCTION, "sh", "journal token --config"))
    shutil.copy(RULES, site.directory)
    (site.directory / "prometheus.yaml").write_text(block(PRODUCTION, "yaml"))
    promtool("check", "config", site.directory / "prometheus.yaml")
    metrics = site.shell('curl -fsS 127.0.0.1:9181/metrics -H "Authorization: Bearer $(cat token)"')
    assert "actorkit_ready 1" in metrics


def change_the_event(site):
    site.shell("git init -qb main; git add store.py; git -c user.name=a -c user.email=a@example.com commit -qm first")
    module = site.directory / "store.py"
    changed = module.read_text().replace("class Sold(Event):\n    units: int\n", block(PRODUCTION, "py"))
    assert "added(" in changed
    module.write_text(changed.replace("Sold(units)", 'Sold(units, till="web")'))
    site.shell(block(PRODUCTION, "sh", "actorkit diff"))


def deploy_under_load(site):
    """Restart each node in turn, and return the number of sales meanwhile."""
    finished = Event()

    def sell():
        sold = 0
        while not finished.wait(0.02):
            assert retried(lambda: site.request("/item/pen/sell", b'{"units": 1}', f"k{sold}")) == 2 + sold + 1  # noqa: B023
            sold += 1
        return sold

    with ThreadPoolExecutor(1) as threads:
        selling = threads.submit(sell)
        try:
            for name, node in list(site.nodes.items()):
                node.terminate()
                assert node.wait(60) == 0
                site.start(name)
                site.wait_until_ready(name)
        finally:
            finished.set()
        assert selling.result() > 0
        return selling.result()


def retried(request):
    """Retry as the page tells clients to. On a busy machine, a call can be refused or miss its deadline."""
    for _ in range(5):
        try:
            return request()
        except HTTPError as error:
            error.close()
            if error.code not in (429, 502, 503, 504):
                raise
            print(f"retrying after status {error.code}")
    return request()
