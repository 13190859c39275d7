"""The comparison's page is rendered from its results."""

import json
import re

import pytest

from bench.compare.__main__ import RESULTS
from bench.compare.environments import ROOT
from bench.compare.page import METHOD_PAGE, PAGE, REPORT_PAGE, write_page

DIVISION = re.compile(r"([\d,.]+) ÷ ([\d,.]+) = \*\*([\d.]+)\*\*")


@pytest.mark.slow
def test_the_committed_page_is_what_the_committed_results_give(tmp_path):
    write_page(json.loads(RESULTS.read_text()), tmp_path)
    for page in (PAGE, METHOD_PAGE, REPORT_PAGE):
        assert (tmp_path / page).read_text() == (ROOT / page).read_text(), "run: make compare COMPARE_ARGS=--render"
    drawn = {file.name for file in (tmp_path / "docs/images").iterdir()}
    assert drawn <= {file.name for file in (ROOT / "docs/images").iterdir()}


def test_the_two_rates_of_each_published_ratio_divide_to_it():
    text = (ROOT / PAGE).read_text()
    divisions = DIVISION.findall(text)
    assert divisions
    for ours, theirs, printed in divisions:
        quotient = float(ours.replace(",", "")) / float(theirs.replace(",", ""))
        decimals = len(printed.partition(".")[2])
        assert f"{quotient:.{decimals}f}" == printed
    summary = text.partition("## Summary")[2].partition("\n## ")[0]
    assert re.findall(r"\| [\d.]+ \|", summary) == [], "a ratio without its rates"


def test_the_readme_quotes_the_ratios_of_the_page():
    quoted = DIVISION.findall((ROOT / "README.md").read_text())
    assert quoted
    assert set(quoted) <= set(DIVISION.findall((ROOT / PAGE).read_text()))


def test_a_ratio_shows_the_rates_of_its_own_round(tmp_path):
    stored = json.loads(RESULTS.read_text())
    ours = {"peak": {"many": {"own": [111, 111, 111]}}}
    casty = {"peak": {"many": {"own": [100, 200, 400], "baseline": [300, 900, 200]}}}
    del stored["actorkit"]["compiled"]

    text = write_page({"actorkit": stored["actorkit"] | ours, "casty": stored["casty"] | casty}, tmp_path).read_text()

    assert "| casty | commands | 300 ÷ 100 = **3.00** |" in text
    assert "| casty | 200 (100 to 400) | 300 ÷ 100 = **3.00** (0.50 to 4.50) |" in text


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

    assert "| casty | 4,000 (2,000 to 8,000) | 4,000 ÷ 8,000 = **0.50** (0.25 to 0.50) |" in text
    assert "| casty | 10.0 | 70.0 ÷ 10.0 = **7.00** | 30.0 + 12.0 |" in text.replace("|  |", "|")
    assert (
        "| casty | commands | 4,000 ÷ 8,000 = **0.50** | 70.0 ÷ 10.0 = **7.00** |  | 10.0 ÷ 20.0 = **0.50** |" in text
    )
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
    assert "| all entities | 400 | 300 | 300 ÷ 400 = **0.75** | 100 + 200 | 300 + 400 | 2 |" in text


def test_the_page_shows_the_compiled_form_beside_the_pure_one(tmp_path):
    stored = json.loads(RESULTS.read_text())
    ours = {
        "peak": {"many": {"own": [400], "compiled": [600]}},
        "cpu_us": {"many": {"own": [300, 100], "compiled": [200, 100]}},
        "compiled": {"verified": 98_765},
    }
    pekko = {"peak": {"many": {"own": [800], "baseline": [400], "compiled": [600]}}}
    text = write_page({"actorkit": stored["actorkit"] | ours, "pekko": stored["pekko"] | pekko}, tmp_path).read_text()
    assert "| actorkit | 400 |  | 600 ÷ 400 = **1.50** | 300 + 100 |" in text
    assert "| actorkit, compiled | 600 |  |  | 200 + 100 |" in text
    assert "| Pekko | 800 | 400 ÷ 800 = **0.50** | 600 ÷ 800 = **0.75** |" in text
    assert "| Pekko | commands (actorkit compiled) | 600 ÷ 800 = **0.75** |" in text
    assert text.count("| 98,765 |") == 1
