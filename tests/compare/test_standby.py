"""The comparison with a standby: commits wait for it, and the page gives the gains, the losses and the whole CPU."""

import json
import sys
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import gettempdir

import pytest

from bench.compare.__main__ import RESULTS
from bench.compare.page import METHOD_PAGE, README
from bench.compare.page.readme import BEGIN, END
from bench.compare.processes import scratch
from bench.compare.service.measuring import QUICK, Plan, measure_plan
from tests.compare.pages import rendered

pytestmark = pytest.mark.thorough


@pytest.mark.slow
@pytest.mark.heavy
def test_every_commit_waits_for_the_distant_standby(monkeypatch):
    monkeypatch.setenv("PGPORT", "5432")  # The measurement sets it, and later tests must not see that.
    plan = replace(QUICK.with_standby(), standby_ms=20, trial_s=0, loads=("four",), sides=("sql", "one"))
    with scratch(Path(gettempdir())) as directory:
        result = measure_plan(plan, Path(sys.executable), directory)
    assert result["commit_ms"] >= 20
    assert result["verified"] > 2 * plan.pools
    for side in result["distances"]["loopback"]["loads"]["four"]["sides"].values():
        assert side["rounds"][0]["per_second"] <= 4 / 0.020


def test_the_pages_give_the_gain_the_loss_and_the_whole_cpu(tmp_path):
    def case(**rates):
        costs = {"service_cpu_us": 300, "server_cpu_us": 150, "standby_cpu_us": 50, "proxy_cpu_us": 7}
        sides = {name: {"settings": {}, "rounds": [{"per_second": rate, **costs}]} for name, rate in rates.items()}
        sides["sql"]["settings"] = {"connections": 6}
        return {"sides": sides}

    service = json.loads(RESULTS.read_text())["service"]
    loads = {"four": case(sql=800, grouped=500, one=400), "hot": case(sql=400, grouped=4000, one=2000)}
    standby = {"plan": asdict(Plan().with_standby()), "distances": {"loopback": {"loads": loads}}, "commit_ms": 3}

    first, details = rendered({"service": service, "standby": service | standby}, tmp_path)

    assert "| actorkit, one node | 400 | 2,000 |" in first
    assert "| ratio of one node to one statement each | **0.50** | 5.00 |" in first
    assert "| ratio of one node to group commit | **0.80** | **0.50** |" in first
    assert "| four callers | actorkit, one node |  | 10.0 | 300 + 150 + 50 = 500 | 0.2 |" in details
    assert "| one hot pool | actorkit, one node |  | 32.0 | 300 + 150 + 50 = 500 | 1.0 |" in details
    assert "four callers, with a standby" in details.partition("## What each peer does better")[2]
    readme = (tmp_path / README).read_text().partition(BEGIN)[2].partition(END)[0]
    assert "with a standby, all in one pool | 400 | 4,000 | 2,000 | not measured |" in readme
    assert "with a standby, only four callers | 800 | 500 | 400 | not measured |" in readme
    assert "| four callers | `connections=6` |" in (tmp_path / METHOD_PAGE).read_text()
