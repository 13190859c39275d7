"""The guide's starter project works outside the checkout, and loses no request when one of two nodes restarts."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.cli.processes import PROJECT, environment, finished, started
from tests.docs import pages
from tests.docs.pages import blocks, save_files, shows
from tests.processes.ports import free_port
from tests.support.programs import required
from tests.support.waiting import PATIENCE_S, block_until
from tests.support.wheels import build_wheel, install, install_wheel

PAGE = "how-to/web-frameworks.md"
STARTER = PROJECT / "examples/starter"
_, *STEPS, STOP, _, CHECK, _ = blocks(PAGE, "sh")
*ANSWERS, VALID = blocks(PAGE, "text")


def test_under_thirty_lines_are_not_the_shops_own() -> None:
    shop = "".join(path.read_text() for path in STARTER.glob("market/*.py"))
    glue = [line for line in shop.splitlines() if "import" in line or "FastAPI" in line]
    glue += "".join([(STARTER / "development.toml").read_text(), *STEPS, STOP]).splitlines()
    assert len([line for line in glue if line]) < 30


def test_the_starter_has_under_200_lines_of_python() -> None:
    assert sum(path.read_text().count("\n") for path in STARTER.glob("*/*.py")) < 200


@pytest.mark.slow
def test_the_aiohttp_application_is_accepted(tmp_path: Path) -> None:
    shutil.copytree(STARTER, tmp_path, dirs_exist_ok=True)
    save_files(PAGE, tmp_path)
    assert shows(pages.shell(CHECK, tmp_path), VALID)


@pytest.mark.slow
def test_a_copy_installs_with_the_wheel_passes_its_tests_and_serves(tmp_path: Path) -> None:
    copy = shutil.copytree(STARTER, tmp_path / "copy")
    project = tomllib.loads((copy / "pyproject.toml").read_text())["project"]
    actorkit = install_wheel(tmp_path, *project["dependencies"], *project["optional-dependencies"]["test"])
    install(build_wheel(copy, copy / "dist"), tmp_path)
    dockerfile = (copy / "Dockerfile").read_text()
    for sources in re.findall(r"^COPY (.*) \S+$", dockerfile, re.MULTILINE):
        assert all((copy / source).exists() for source in sources.split())
    shutil.rmtree(copy / "market")  # Only the installed package is left to import.

    # pytest would spend seconds on rewriting the assertions of actorkit, because it has a plugin.
    tested = finished([str(actorkit.with_name("python")), "-m", "pytest", "--assert=plain"], copy, installed=True)
    assert tested.returncode == 0, tested.stdout + tested.stderr
    assert "2 passed" in tested.stdout

    port = free_port()
    command = [str(actorkit), *json.loads(dockerfile.partition("\nCMD ")[2])]
    command += [
        "--journal=sqlite:///market.db",
        f"--http=127.0.0.1:{port}",
        "--listen=127.0.0.1:0",
        "--leave-delay-s=0",
    ]
    with started(command, copy, installed=True) as node:
        block_until(lambda: node.poll() is not None or add_a_pen([port]) == 1)
        assert node.poll() is None, node.stderr.read()
    assert node.returncode == 0


EXISTING_SUITE = """
import pytest
from fastapi.testclient import TestClient

from market_sync import app

client = TestClient(app)


@pytest.mark.parametrize("again", range(2))
def test_a_client_of_the_module(again):
    assert client.post("/stock/deliver/tea/5").json()["stock"] == 5
    assert client.get("/stock").json() == {"tea": 5}
    assert client.post("/stock/deliver/tea/0").json() == {"stock": 5, "items_on_sale": 1}
    assert client.post("/stock/deliver/tea/-6").status_code == 409


def test_a_client_in_a_block():
    with TestClient(app) as own:
        assert own.post("/stock/deliver/tea/2").json()["stock"] == 2
"""


@pytest.mark.slow
def test_an_existing_suite_needs_only_the_conftest(tmp_path: Path) -> None:
    shutil.copytree(STARTER / "market", tmp_path / "market")
    save_files(PAGE, tmp_path)
    (tmp_path / "test_shop.py").write_text(EXISTING_SUITE)
    assert "3 passed" in pages.shell("pytest --assert=plain", tmp_path)


def add_a_pen(ports: list[int]) -> int | None:
    """Return the stock. Like a proxy, try the next node only if the connection is refused."""
    for port in ports:
        with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
            try:
                connection.connect()
            except ConnectionRefusedError, ConnectionResetError:
                continue
            connection.request("POST", "/stock/add/pen/1")
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)["stock"]
    return None


@pytest.mark.slow
def test_the_shop_loses_no_request_in_a_restart(tmp_path: Path) -> None:
    required("curl")
    shutil.copytree(STARTER, tmp_path, dirs_exist_ok=True)
    ports = [free_port(), free_port()]
    script = "".join([*STEPS, "touch restarted; read go_on\n", STOP])
    script = script.replace(":8001", f":{ports[0]}").replace(":8002", f":{ports[1]}")
    variables = environment()
    variables["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{variables['PATH']}"
    stocks: list[int] = []

    def has_restarted() -> bool:
        assert shell.poll() is None, (tmp_path / "first.log").read_text()
        stock = add_a_pen(ports)
        if stock is not None:
            stocks.append(stock)
        return (tmp_path / "restarted").exists()

    pipe = subprocess.PIPE
    with subprocess.Popen(
        ["sh", "-euc", script], cwd=tmp_path, env=variables, stdin=pipe, stdout=pipe, text=True, start_new_session=True
    ) as shell:
        try:
            block_until(has_restarted)
            output, _ = shell.communicate("\n", timeout=PATIENCE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
    assert shell.returncode == 0
    assert shows(output, "".join(ANSWERS)), output
    assert stocks
    assert stocks == list(range(1, len(stocks) + 1))
    log = (tmp_path / "first.log").read_text() + (tmp_path / "second.log").read_text()
    assert [line for line in map(json.loads, log.splitlines()) if line["level"] == "error"] == []
