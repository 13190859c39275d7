"""The comparison's tables are rendered from its results."""

import json
from pathlib import Path
from typing import Any

import pytest

from bench.compare import tables
from bench.compare.environments import ROOT
from bench.compare.measuring import keep_fastest
from bench.compare.page import END, PAGE, README, RESULTS, with_figures, write_pages

pytestmark = pytest.mark.heavy


@pytest.fixture
def results() -> Any:
    return json.loads(RESULTS.read_text())


def side(*rates: int) -> dict[str, Any]:
    return {"rounds": [{"per_second": rate, "service_cpu_us": 300, "server_cpu_us": 150} for rate in rates]}


def block(name: str, results: tables.Results) -> str:
    return with_figures(f"<!-- `make compare` generates the figures of {name}. -->{END}", results, Path())


@pytest.mark.slow
def test_the_committed_pages_are_what_the_committed_results_give(results: Any, tmp_path: Path) -> None:
    for page in write_pages(results, tmp_path):
        committed = ROOT / page.relative_to(tmp_path)
        assert page.read_text() == committed.read_text(), "run: make compare COMPARE_ARGS=--render"


def test_the_readme_has_at_most_eight_rows_whose_rates_are_all_on_the_page() -> None:
    section = (ROOT / README).read_text().partition("## Performance")[2].partition("\n## ")[0]
    _, _, *rows = [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("|")]
    assert 0 < len(rows) <= 8
    rates = {cell for row in rows for cell in row[1:]} - {"not measured"}
    page = (ROOT / PAGE).read_text()
    assert [rate for rate in rates if f"| {rate} |" not in page] == []


def test_new_figures_replace_only_the_text_between_the_markers(results: Any, tmp_path: Path) -> None:
    begin = "<!-- `make compare` generates the figures of workflows. -->"
    text = with_figures(f"before\n{begin}\noutdated\n{END}\nafter", results, tmp_path)
    assert text.startswith(f"before\n{begin}\n\n|")
    assert text.endswith(f"{END}\nafter")
    assert "outdated" not in text


def test_a_table_names_each_release_once_and_reports_a_busy_machine(results: Any) -> None:
    machine = results["service"]["machine"] | {"release": "0.1.0", "commit": "abc", "busy_percent": 0}
    for part in ("service", "standby", "baskets"):
        results[part]["machine"] = machine
    assert block("readme", results).count("actorkit 0.1.0 (commit abc)") == 1
    assert "Other work" not in block("readme", results)

    results["standby"]["machine"] = machine | {"release": "0.2.0", "busy_percent": 90}
    assert "actorkit 0.1.0 (commit abc) and 0.2.0 (commit abc)" in block("readme", results)
    assert "Other work" in block("readme", results)


def test_a_failed_or_missing_part_has_no_figures(results: Any) -> None:
    results["pekko"] = {"problem": "could not be installed: no Maven"}
    assert "The part `pekko` could not be installed: no Maven." in block("commands", results)
    assert "|" not in block("commands", results)
    assert "The part `dbos` has not been measured." in block("workflows", {})


def test_a_ratio_divides_the_rates_of_each_round_and_marks_a_loss() -> None:
    assert tables.ratio([300, 900, 200], [100, 200, 400]) == "3.00 (0.50 to 4.50)"
    assert tables.ratio([50, 100, 800], [100, 400, 400]) == "**0.50** (0.25 to 2.00)"


def test_one_node_is_divided_by_each_sql_service() -> None:
    sides = {"sql": side(200), "grouped": side(800), "one": side(400)}
    text = tables.service({"loads": {"many": {"sides": sides}}})
    assert "| actorkit, one node | 400 | 300 + 150 |" in text
    assert "| one node ÷ one statement each | 2.00 (" in text
    assert "| one node ÷ group commit | **0.50** (" in text


def test_the_baskets_are_given_with_and_without_a_standby() -> None:
    def loads(sql: int, one: int) -> dict[str, Any]:
        return {"sold-out": {"steady": {"sides": {"sql": side(sql), "one": side(one)}}}}

    text = tables.baskets({"databases": {"local": loads(800, 400), "standby-2ms": loads(200, 600)}})
    assert "hall | 800 | 400 | **0.50** (" in text
    assert "hall, with a standby | 200 | 600 | 3.00 (" in text


def test_a_multiple_divides_by_one_of_the_separate_nodes() -> None:
    sides = {"one": side(3000), "any": side(2000), "owner": side(2400), "separate": side(2900)}
    sides |= {"hot-any": side(1000), "hot-owner": side(800)}
    text = tables.scale({"clusters": [{"nodes": 3, "sides": sides}]})
    assert "| 2.00 (2.00 to 2.00) | 2.40 (2.40 to 2.40) | 2.90 (2.90 to 2.90) |" in text
    assert "| **0.80** (" in text


def test_a_peer_is_compared_with_the_rounds_of_actorkit_that_alternated_with_its_own() -> None:
    def result(**rates: list[int]) -> dict[str, Any]:
        return {"peak": dict.fromkeys([*tables.COMMAND_LOADS, "many"], rates)}

    faster = result(own=[800], baseline=[400])
    slower = result(own=[100], baseline=[300])
    text = tables.commands(result(own=[111]), faster, slower)
    assert "| actorkit | 111 |" in text
    assert "| Pekko | 800 |" in text
    assert "| actorkit ÷ Pekko | **0.50** (" in text
    assert "| actorkit ÷ one SQL statement | 3.00 (" in text
    assert "| workflows/s | 100 | 300 | 3.00 (" in tables.workflows(slower)


def test_each_load_shows_the_faster_setup_of_pekko() -> None:
    loads = {load: {"persist": [300], "persistAsync": [200], "baseline": [100]} for load in tables.COMMAND_LOADS}
    loads["one_keyed"]["persist"] = [10]
    pekko = {"fastest": keep_fastest(loads, ["persist", "persistAsync"]), "peak": loads}
    other = {"peak": {load: {"own": [1], "baseline": [1]} for load in loads}}
    text = tables.commands(other, pekko, other)
    assert "| Pekko | 300 | 200 | 300 | 300 |" in text
    assert "| `persist` | `persistAsync` | `persist` | `persist` |" in text


def test_the_readme_begins_with_the_latency_of_a_node_with_default_settings(results: Any) -> None:
    medians_ms = {"sql": 1, "grouped": 2, "one": 3, "required": 4}
    sides = {name: {"rounds": [{"median_ms": ms, "p99_ms": 10 * ms}]} for name, ms in medians_ms.items()}
    results["standby"]["loads"]["arrivals"]["sides"] = sides
    rows = tables.readme(results["service"], results["standby"], results["baskets"]).splitlines()
    assert rows[2].endswith("with a standby, ms | 1.00 | 2.00 | 3.00 |")
    assert rows[3].endswith("ms | 10.0 | 20.0 | 30.0 |")


def test_transactions_are_divided_by_sql() -> None:
    ways = {"transactions": side(300), "sagas": side(100), "row-locks": side(600)}
    text = tables.transfers({"loads": dict.fromkeys(tables.TRANSFER_LOADS, ways)})
    assert "| actorkit sagas | 100 | 100 |" in text
    assert "| transactions ÷ SQL | **0.50** (" in text


def test_a_program_that_did_not_resume_once_has_no_time(results: Any) -> None:
    results["pekko"] = results["one-statement"] | {"outages": [{"resumed_s": 1.0}, {"resumed_s": None}]}
    assert block("recovery", results).count("did not resume") == 1
