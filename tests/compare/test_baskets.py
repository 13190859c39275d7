"""The benchmark of baskets: its SQL function is correct, and each load runs."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from tempfile import gettempdir
from typing import Any

import msgspec
import pytest

from bench.compare.environments import ROOT
from bench.compare.processes import RunningProgram
from bench.compare.service.deployments import BasketService
from examples.capacity_service.answers import ReserveAllAnswer
from tests.compare.calls import post

pytestmark = [pytest.mark.slow, pytest.mark.heavy]


def reserved(port: int, pool_id: str) -> int:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", f"/rpc/pools/{pool_id}")
        return int(msgspec.json.decode(connection.getresponse().read())["reserved"])


def test_the_function_grants_all_or_nothing_in_any_order_and_once_for_a_key(database: str, tmp_path: Path) -> None:
    with RunningProgram([sys.executable, "-m", BasketService.module], database, tmp_path) as program:
        program.description()
        post(program.port, "pools", {"pool_id": "large", "capacity": 100})
        post(program.port, "pools", {"pool_id": "small", "capacity": 10})

        def reserve(key: int, quantity: int = 1) -> Any:
            items = [{"pool_id": "large", "quantity": quantity}, {"pool_id": "small"}]
            if key % 2:
                items.reverse()
            return post(program.port, "reserve-all", {"reservations": items}, str(key))

        with ThreadPoolExecutor(8) as threads:
            answers = list(threads.map(reserve, [number // 2 for number in range(40)]))
        assert answers[::2] == answers[1::2]
        assert sorted(status for status, _ in answers[::2]) == [200] * 10 + [409] * 10
        assert reserved(program.port, "large") == 10
        assert reserved(program.port, "small") == 10

        key, body = next((key, body) for key, (status, body) in enumerate(answers[::2]) if status == 200)
        assert len(msgspec.convert(body, ReserveAllAnswer).reservations) == 2
        assert reserve(key) == (200, body), "although the small pool is sold out"
        assert reserve(key, quantity=2)[0] == 422


@pytest.mark.timeout(600)
def test_it_prints_a_ratio_for_each_load_and_checks_the_sums() -> None:
    command = [sys.executable, "-m", "bench.http.baskets", "--nodes=1", "--database=standby-2ms", "--shape=steady"]
    command += ["--rounds=1", "--round-s=0.2", "--trial-s=0.01", f"--data={gettempdir()}"]
    printed = subprocess.check_output(command, cwd=ROOT, text=True)
    rows = [line.strip("| ").split(" | ") for line in printed.splitlines() if "| 1-node |" in line]
    rates = {load: int(rate.replace(",", "")) for _, load, _, _, rate, *_ in rows}
    assert list(rates) == ["month", "year", "halls", "sold-out", "pools"]
    assert min(rates.values()) > 0
    assert "The sums are right" in printed
