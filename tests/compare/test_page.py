"""The comparison's page is rendered from its results."""

import json

import pytest

from bench.compare.__main__ import RESULTS
from bench.compare.environments import ROOT
from bench.compare.page import write_page


@pytest.mark.slow
def test_the_committed_page_is_what_the_committed_results_give(tmp_path):
    page = write_page(json.loads(RESULTS.read_text()), tmp_path)
    for written in (page, tmp_path / "benchmarks-ray.md"):
        committed = ROOT / "docs" / written.name
        assert written.read_text() == committed.read_text(), "run: make compare COMPARE_ARGS=--render"
    assert {file.name for file in (tmp_path / "images").iterdir()} <= {f.name for f in (ROOT / "docs/images").iterdir()}


def test_the_page_reports_a_faster_peer_failures_and_missing_peers(tmp_path):
    stored = json.loads(RESULTS.read_text())
    results = {"actorkit": stored["actorkit"], "casty": json.loads(json.dumps(stored["actorkit"]))}
    results["casty"]["peak"] = {
        "many": {"own": [4000, 8000, 2000], "baseline": [1000, 4000, 1000]},
        "one": {"own": [10], "baseline": [70]},
    }
    results["casty"]["latency"]["full"]["p99_ms"] = None
    results["casty"]["outages"][0]["resumed_s"] = None
    results["pekko"] = {"problem": "could not be installed: no Maven"}

    text = write_page(results, tmp_path).read_text()

    assert "| casty | 4,000 (2,000 to 8,000) | 0.50 (0.25 to 0.50) | 10.0 | 7.00 |" in text
    assert "| casty | higher peak throughput |" in text
    assert " / failed |" in text
    assert "| casty | did not resume |" in text
    assert "**Pekko** could not be installed: no Maven." in text
    assert "**DBOS** has not been measured." in text
