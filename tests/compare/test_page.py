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
        "one_keyed": {"own": [20], "baseline": [10]},
    }
    results["casty"]["cpu_us"] = {"one": {"own": [30, 12], "baseline": [1, 1]}}
    results["casty"]["latency"]["light"]["p999_ms"] = 4321
    results["casty"]["latency"]["full"]["p99_ms"] = None
    results["casty"]["outages"][0]["resumed_s"] = None
    results["pekko"] = {"problem": "could not be installed: no Maven"}

    text = write_page(results, tmp_path).read_text()

    assert "| casty | 4,000 (2,000 to 8,000) | 0.50 (0.25 to 0.50) |" in text
    assert "| casty | 10.0 | 7.00 | 30.0 + 12.0 |" in text.replace("|  |", "|")
    assert "| casty | commands | 0.50 | 7.00 |  | 0.50 |" in text
    assert " / 4,321 |" in text
    assert "| casty | higher peak throughput, higher throughput on one entity with keys |" in text
    assert " / failed |" in text
    assert "| casty | did not resume |" in text
    assert "**Pekko** could not be installed: no Maven." in text
    assert "**DBOS** has not been measured." in text


def test_the_page_divides_the_rate_on_the_large_journal_by_that_on_the_empty_one(tmp_path):
    large = json.loads(RESULTS.read_text())["actorkit"] | {
        "journal": {"entities": 5_000, "events": 50_000, "gb": 0.1},
        "added": {"empty": 1, "large": 1},
        "peak": {"spread": {"empty": [400], "large": [300]}},
        "cpu_us": {"spread": {"empty": [100, 200], "large": [300, 400]}},
        "checkpoints": {"spread": 2},
    }
    text = write_page({"large": large}, tmp_path).read_text()
    assert "50,000 events of 5,000 entities" in text
    assert "| all entities | 400 | 300 | 0.75 | 100 + 200 | 300 + 400 | 2 |" in text


def test_the_page_shows_the_compiled_form_beside_the_pure_one(tmp_path):
    stored = json.loads(RESULTS.read_text())
    ours = {
        "peak": {"many": {"own": [400], "compiled": [600]}},
        "cpu_us": {"many": {"own": [300, 100], "compiled": [200, 100]}},
        "compiled": {"verified": 98_765},
    }
    pekko = {"peak": {"many": {"own": [800], "baseline": [400], "compiled": [600]}}}
    text = write_page({"actorkit": stored["actorkit"] | ours, "pekko": stored["pekko"] | pekko}, tmp_path).read_text()
    assert "| actorkit | 400 |  | 1.50 | 300 + 100 |\n| actorkit, compiled | 600 |  |  | 200 + 100 |" in text
    assert "| Pekko | 800 | 0.50 | 0.75 |" in text
    assert "| Pekko | commands (actorkit compiled) | 0.75 |" in text
    assert text.count("| 98,765 |") == 1
