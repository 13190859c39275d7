"""The comparison with a standby: commits wait for it."""

import sys
from dataclasses import replace
from pathlib import Path
from tempfile import gettempdir

import pytest

from bench.compare.processes import scratch
from bench.compare.service.measuring import QUICK, measure_plan

pytestmark = pytest.mark.heavy


@pytest.mark.slow
def test_every_commit_waits_for_the_distant_standby(monkeypatch):
    monkeypatch.setenv("PGPORT", "5432")  # The measurement sets it, and later tests must not see that.
    plan = replace(QUICK.with_standby(), standby_ms=20, trial_s=0, loads=("four",), sides=("sql", "one", "required"))
    with scratch(Path(gettempdir())) as directory:
        result = measure_plan(plan, Path(sys.executable), directory)
    assert result["commit_ms"] >= 20
    assert result["verified"] > 3 * plan.pools
    for side in result["loads"]["four"]["sides"].values():
        assert side["rounds"][0]["per_second"] <= 4 / 0.020
