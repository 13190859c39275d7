"""The guide's FastAPI shop runs on two nodes through a restart, while another client keeps writing."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.cli.processes import environment
from tests.docs.pages import blocks, save_files, shows
from tests.processes.ports import free_port
from tests.support.programs import required
from tests.support.waiting import PATIENCE_S, block_until

PAGE = "how-to/own-routes.md"
*STEPS, STOP, _ = blocks(PAGE, "sh")
*ANSWERS, _ = blocks(PAGE, "text")


def test_under_thirty_lines_are_not_the_shops_own() -> None:
    shop = blocks(PAGE)[0]
    glue = [line for line in shop.splitlines() if "import" in line or "FastAPI" in line]
    glue += "".join([*blocks(PAGE, "toml"), *STEPS, STOP]).splitlines()
    assert len(glue) < 30


def add_a_pen(ports: list[int]) -> int | None:
    """Return the stock. Like a proxy, try the next node only if the connection is refused."""
    for port in ports:
        with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
            try:
                connection.connect()
            except (ConnectionRefusedError, ConnectionResetError):
                continue
            connection.request("POST", "/stock/add/pen/1")
            response = connection.getresponse()
            assert response.status == 200, response.read()
            return json.load(response)["stock"]
    return None


@pytest.mark.slow
@pytest.mark.cpu_max_s(20)
def test_the_shop_loses_no_request_in_a_restart(tmp_path: Path) -> None:
    required("curl")
    save_files(PAGE, tmp_path)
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
