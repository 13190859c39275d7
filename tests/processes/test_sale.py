"""The benchmark of a long sale: its verdict, and a whole run at a tiny size."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from bench.http.sale_pools import CAPACITY, Ledger, Write
from bench.http.sale_report import OVERLOADS, problems_of

pytestmark = pytest.mark.heavy

PHASES = ["set-up", "load", "deploy", *OVERLOADS, "crash", "fail-over", "check", "cold start", "distant cold start"]


@pytest.mark.parametrize(
    ("phase", "status", "passes"),
    [
        ("load", 409, True),
        ("load", 503, False),
        ("deploy", 504, True),
        ("deploy", 500, False),
        ("3 x peak", 429, True),
        ("crash", 504, True),
        ("fail-over", 503, True),
        ("fail-over", 500, False),
    ],
)
def test_requests_may_fail_only_from_the_deploy_on_and_never_with_500(phase, status, passes):
    results = {
        "problems": [],
        "phases": [{"name": name, "began_s": second} for second, name in enumerate(PHASES)],
        "requests": {"ended_s": [PHASES.index(phase) + 0.5], "status": [status]},
    }
    assert (problems_of(results) == []) == passes


def test_the_ledger_finds_a_lost_write_and_a_missing_pool():
    ledger = Ledger(pools=2)
    shown = {pool: (capacity, 1) for pool, capacity in ledger.capacities.items()}
    ledger.enter(Write(["h0-0", "h0-1"], "stay"))
    shown["h0-0"] = (CAPACITY - 1, 2)
    del shown["hot"]
    assert [difference.split()[0] for difference in ledger.differences(shown)] == ["h0-1", "hot"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_tiny_sale_goes_through_all_phases_and_is_exact(tmp_path):
    command = [sys.executable, "-m", "bench.http.sale", "--pools", "800", "--minutes", "0.05", "--rate", "10"]
    command += ["--overload-s", "2", "--hot-reservations", "1000"]
    command += ["--settle-s", "2", "--output", tmp_path / "sale.json", "--picture", tmp_path / "sale.svg"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    print(done.stdout, done.stderr)
    results = json.loads((tmp_path / "sale.json").read_text())
    assert results["problems"] == []
    assert 500 not in results["requests"]["status"]
    # On a busy machine requests miss their deadline, which the benchmark must report.
    assert done.returncode == bool(problems_of(results))
    assert [phase["name"] for phase in results["phases"]] == PHASES
    assert results["hot_reservations"] > 1000
    assert results["probes"]["shown_s"]
    assert "rolling deploy" in (tmp_path / "sale.svg").read_text()
