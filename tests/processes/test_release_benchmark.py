"""The benchmark against the previous release runs each kind of load on both trees."""

import subprocess
import sys

import pytest

from tests.compatibility.history import PROJECT

pytestmark = [pytest.mark.slow, pytest.mark.heavy, pytest.mark.timeout(600)]


@pytest.mark.skipif(sys.platform != "linux", reason="platform: it needs the CPU clock of another process")
def test_it_prints_a_ratio_for_each_load():
    loads = ["reserve-1", "two-pools-1", "read-1", "keys", "runs"]
    command = [sys.executable, "-m", "bench.release", "--shape=light", "--rounds=1"]
    printed = subprocess.check_output(command + [f"--load={name}" for name in loads], cwd=PROJECT, text=True)
    rows = [line.strip("| ").split(" | ") for line in printed.splitlines() if "| light |" in line]
    ratios = {name: float(ratio) for name, _, _, _, ratio, _ in rows}
    assert list(ratios) == loads
    assert min(ratios.values()) > 0
