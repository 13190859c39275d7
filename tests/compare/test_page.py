"""The comparison's pages are rendered from its results."""

import itertools
import json
import re
from statistics import median

import pytest

from bench.compare.__main__ import RESULTS
from bench.compare.environments import ROOT
from bench.compare.figures import has_lower_latency, number
from bench.compare.page import DETAILS_PAGE, METHOD_PAGE, PAGE, PLANNING_PAGE, README, REPORT_PAGE, write_page
from bench.compare.page.baskets import CLUSTERS, basket_cases
from bench.compare.page.readme import BEGIN, END, with_figures
from bench.compare.page.service import cases
from bench.compare.page.standby import standby_cases
from bench.compare.peers import PEERS
from bench.compare.service.sides import SIDES
from tests.compare.pages import rendered

pytestmark = pytest.mark.thorough

LIGHT_PLAN = {"light_rounds": 3, "light_round_s": 2.5}


def light(p50_ms, p99_ms, slowest_ms=20):
    """A round at the light load."""
    counts = {"requests": 500, "errors": 0, "timeouts": 0, "dropped": 0}
    return {"p50_ms": p50_ms, "p99_ms": p99_ms, "max_ms": slowest_ms, **counts}


@pytest.mark.slow
def test_the_committed_page_is_what_the_committed_results_give(tmp_path):
    write_page(json.loads(RESULTS.read_text()), tmp_path)
    for page in (PAGE, DETAILS_PAGE, METHOD_PAGE, PLANNING_PAGE, README, REPORT_PAGE):
        assert (tmp_path / page).read_text() == (ROOT / page).read_text(), "run: make compare COMPARE_ARGS=--render"
    drawn = {file.name for file in (tmp_path / "docs/images").iterdir()}
    assert drawn <= {file.name for file in (ROOT / "docs/images").iterdir()}


def mark_actorkit_rates(results):
    """Gives actorkit a rate in each round that no other figure has.

    Returns the rates of the rounds that the pages publish for a load, and of those that ran the same load again.
    """
    unique = itertools.count(500_000, 10)

    def mark(rounds):
        rates = [next(unique) for _ in rounds]
        for index, rate in enumerate(rates):
            if isinstance(rounds[index], dict):
                rounds[index]["per_second"] = rate
            else:
                rounds[index] = rate
        return rates

    published = []
    again = []
    for peer in PEERS:
        for sides in results[peer.name]["peak"].values():
            if peer.is_ours:
                published += map(mark, sides.values())
            else:
                again += (mark(rounds) for side, rounds in sides.items() if side != "own")
    for _, case in (*cases(results["service"]), *standby_cases(results["standby"]).items()):
        published += (mark(own["rounds"]) for side, own in case["sides"].items() if SIDES[side].rivals)
    for shape in results["baskets"]["plan"]["shapes"]:
        for case in basket_cases(results["baskets"], shape).values():
            published += (mark(case["sides"][side]["rounds"]) for side in CLUSTERS)
    for cluster in results["scale"]["clusters"]:
        again += (mark(own["rounds"]) for own in cluster["sides"].values())
    for sides in results["large"]["peak"].values():
        published.append(mark(sides["large"]))
        again.append(mark(sides["empty"]))
    published += (mark(results["jobs"]["systems"][name]["rounds"]) for name in ("isolated", "shared"))
    again.append(mark(results["jobs"]["backlog"]["rounds_without"]))
    return published, again


@pytest.mark.slow
def test_the_rate_of_actorkit_under_a_load_stands_only_once(tmp_path):
    results = json.loads(RESULTS.read_text())
    published, again = mark_actorkit_rates(results)

    text = "".join(rendered(results, tmp_path))

    assert {text.count(number(median(rates))) for rates in published} == {1}
    assert again
    assert [rate for rates in again for rate in rates if number(rate) in text] == []


def test_the_readme_has_one_table_of_figures_whose_rates_are_all_on_the_page():
    section = (ROOT / README).read_text().partition("## Performance")[2].partition("\n## ")[0]
    generated = section.partition(BEGIN)[2].partition(END)[0]
    assert generated.count("\n| --- |") == 1
    assert section.count("\n| --- |") == 1
    rates = re.findall(r"\| ([\d,]+)(?= \|)", generated)
    assert rates
    page = (ROOT / PAGE).read_text()
    assert [rate for rate in rates if f"| {rate} " not in page] == []


def test_new_figures_replace_only_the_text_between_the_markers_of_the_readme():
    service = json.loads(RESULTS.read_text())["service"]
    text = with_figures(f"before\n{BEGIN}\noutdated\n{END}\nafter", {"service": service})
    assert text.startswith(f"before\n{BEGIN}\n\n|")
    assert text.endswith(f"{END}\nafter")
    assert "outdated" not in text
    with pytest.raises(ValueError, match="README"):
        with_figures(f"before\n{BEGIN}\nafter", {"service": service})


def test_the_readme_names_the_release_of_the_standby_only_if_it_differs():
    results = json.loads(RESULTS.read_text())
    machine = results["standby"]["machine"]
    machine["release"] = results["service"]["machine"]["release"]
    results["baskets"]["machine"]["release"] = machine["release"]
    assert "from a run of" not in with_figures(BEGIN + END, results)
    machine["release"] = "0.1.0"
    assert "Its rows are from a run of actorkit 0.1.0." in with_figures(BEGIN + END, results)


@pytest.mark.heavy
def test_a_ratio_divides_the_rates_of_one_round(tmp_path):
    stored = json.loads(RESULTS.read_text())
    ours = {"peak": {"many": {"own": [111, 111, 111]}}}
    casty = {"peak": {"many": {"own": [100, 200, 400], "baseline": [300, 900, 200]}}}
    stored["actorkit"].pop("compiled", None)

    first, details = rendered({"actorkit": stored["actorkit"] | ours, "casty": stored["casty"] | casty}, tmp_path)

    assert "| casty | 3.00 (mixed) |" in first
    assert "| casty | 200 (100 to 400) | 0.50 to 4.50 |" in details
    assert "actorkit ran at 2.70 times the rate in its row" in details


@pytest.mark.heavy
def test_the_page_reports_a_faster_peer_failures_and_missing_peers(tmp_path):
    stored = json.loads(RESULTS.read_text())
    results = {"actorkit": stored["actorkit"], "casty": json.loads(json.dumps(stored["actorkit"]))}
    results["casty"]["peak"] = {
        "many": {"own": [4000, 8000, 2000], "baseline": [1000, 4000, 1000]},
        "one": {"own": [10], "baseline": [70]},
        "one_keyed": {"own": [20], "baseline": [10]},
    }
    results["casty"]["cpu_us"] = {"one": {"own": [30, 12], "baseline": [1, 1]}}
    results["casty"]["light"] = {"own": [light(1, 2, slowest_ms=4321)], "baseline": [light(1, 2)]}
    results["casty"]["plan"] |= LIGHT_PLAN
    results["casty"]["latency"]["full"]["p99_ms"] = None
    results["casty"]["outages"][0]["resumed_s"] = None
    results["pekko"] = {"problem": "could not be installed: no Maven"}

    first, details = rendered(results, tmp_path)

    assert "| casty | **0.50** |  | 7.00 | **0.50** |" in first
    assert "under some load:** casty." in first
    assert "| casty | commands | did not resume |" in first
    assert "**Pekko** could not be installed: no Maven." in first
    assert "**DBOS** has not been measured." in first
    assert "| casty | 4,000 (2,000 to 8,000) | 0.25 to 0.50 |" in details
    assert "| casty | 10.0 | 30.0 + 12.0 |" in re.sub(r"\|(  \|)+", "|", details)
    assert "| 4,321 |" in details
    assert "| casty | higher peak throughput, higher throughput on one entity with keys |" in details
    assert " / failed |" in details
    assert "| casty | did not resume |" in details


def test_the_origin_stands_once_with_only_what_differs_in_the_exceptions(tmp_path):
    stored = json.loads(RESULTS.read_text())
    machine = stored["service"]["machine"] | {"release": "0.1.0", "date": "2020-01-02", "commit": "abc123"}
    postgres = stored["service"]["postgres"] | {"shared_buffers": "16MB"}
    parts = "service", "standby", "large", "transfers", "jobs"
    results = {name: stored[name] | {"machine": machine, "postgres": postgres} for name in parts}

    first, details = rendered(results, tmp_path)

    assert (first + details).count("abc123") == 1
    assert "exceptions" not in first
    assert "+dev" not in first
    assert "different machines" not in first

    results["service"]["machine"] = machine | {"release": "0.2.0+dev", "commit": "def456"}
    results["jobs"]["postgres"] = postgres | {"shared_buffers": "3GB"}

    first, details = rendered(results, tmp_path)

    assert "were measured on 2020-01-02, with actorkit 0.1.0 at commit abc123," in first
    assert "- For the capacity service: with actorkit 0.2.0+dev at commit def456.\n" in first
    assert "- For jobs: with 3GB of database buffers.\n" in first
    assert "`+dev` marks" in first
    assert (first + details).count("2020-01-02") == 1


@pytest.mark.heavy
def test_a_recovery_on_another_machine_names_its_processor(tmp_path):
    stored = json.loads(RESULTS.read_text())
    results = {
        name: stored[name] | {"machine": stored[name]["machine"] | {"processor": processor}}
        for name, processor in (("actorkit", "Hare"), ("casty", "Tortoise"))
    }

    first, details = rendered(results, tmp_path)

    assert re.search(r"\| actorkit \| commands \| [\d.]+ \| Hare \|", first)
    assert re.search(r"\| casty \| commands \| [\d.]+ \| Tortoise \|", first)
    assert "different machines" in first
    assert "different machines" in details


def test_the_page_divides_the_rate_on_the_large_journal_by_that_on_the_empty_one(tmp_path):
    large = json.loads(RESULTS.read_text())["actorkit"] | {
        "journal": {"entities": 5_000, "events": 50_000, "gb": 0.1},
        "added": {"empty": 1, "large": 1},
        "peak": {"spread": {"empty": [400], "large": [300]}},
        "cpu_us": {"spread": {"empty": [100, 200], "large": [300, 400]}},
        "checkpoints": {"spread": 2},
    }
    _, text = rendered({"large": large}, tmp_path)
    assert "50,000 events of 5,000 entities" in text
    assert "| all entities | 300 | 0.75 | 100 + 200 | 300 + 400 | 2 |" in text


@pytest.mark.heavy
def test_the_page_shows_the_compiled_form_beside_the_pure_one(tmp_path):
    stored = json.loads(RESULTS.read_text())
    ours = {
        "peak": {"many": {"own": [400], "compiled": [600]}},
        "cpu_us": {"many": {"own": [300, 100], "compiled": [200, 100]}},
        "compiled": {"verified": 98_765},
        "light": {"own": [light(2, 4)], "compiled": [light(1, 3)]},
        "plan": stored["actorkit"]["plan"] | LIGHT_PLAN,
    }
    pekko = {"peak": {"many": {"own": [800], "baseline": [400], "compiled": [600]}}}
    first, text = rendered({"actorkit": stored["actorkit"] | ours, "pekko": stored["pekko"] | pekko}, tmp_path)
    assert "| Pekko | **0.50** |" in first
    assert "| actorkit | 400 |  | 1.50 | 300 + 100 |" in text
    assert "| actorkit, compiled | 600 |  |  | 200 + 100 |" in text
    assert "| Pekko | 800 |  | 0.75 |" in text
    assert "| actorkit, compiled | 1.00 |  | 3.00 |  |" in text
    assert text.count("| 98,765 |") == 1


def with_light_rounds(own, baseline):
    pekko = json.loads(RESULTS.read_text())["pekko"]
    return pekko | {"light": {"own": own, "baseline": baseline}, "plan": pekko["plan"] | LIGHT_PLAN}


@pytest.mark.heavy
def test_the_page_gives_the_range_of_the_latencies_and_claims_only_what_every_round_shows(tmp_path):
    pekko = with_light_rounds([light(1, 4), light(1.5, 5), light(1, 9)], [light(2, 11), light(2, 12), light(3, 3)])
    first, text = rendered({"pekko": pekko}, tmp_path)
    assert "- **Lower latency at light load:** Pekko." in first
    medians = "1.00 (1.00 to 1.50) | 2.00 (1.33 to 3.00)"
    tails = "5.00 (4.00 to 9.00) | 2.40 (0.33 to 2.75)"
    assert f"| Pekko | {medians} | {tails} | 20.0 | 3 of 2.5 s |" in text
    assert "lower median latency" in text
    assert "lower tail latency" not in text


@pytest.mark.heavy
def test_a_latency_that_fell_on_a_failure_has_no_ratio(tmp_path):
    pekko = with_light_rounds([light(None, 4), light(1, 4)], [light(2, None), light(2, 8)])
    _, text = rendered({"pekko": pekko}, tmp_path)
    assert "| Pekko | failed in 1 of 2 |  | 4.00 (4.00 to 4.00) | actorkit failed in 1 of 2 |" in text


@pytest.mark.parametrize(
    ("theirs", "ours", "is_lower"),
    [([1, 1], [2, None], True), ([1, None], [2, 2], False), ([1, 2], [2, 2], False), ([1], [2], False)],
)
def test_a_failure_is_slower_than_any_reply_and_neither_a_tie_nor_one_round_is_a_win(theirs, ours, is_lower):
    pekko = with_light_rounds([light(1, each) for each in theirs], [light(1, each) for each in ours])
    assert has_lower_latency(pekko, "p99_ms") is is_lower


@pytest.mark.heavy
def test_older_results_show_their_date_and_their_single_run_and_claim_no_latency(tmp_path):
    pekko = with_light_rounds([light(1, 2)] * 3, [light(1, 2)] * 3)
    older = {name: value for name, value in pekko.items() if name != "light"}
    older["machine"] = pekko["machine"] | {"release": "0.1.0", "date": "2020-01-02", "commit": "abc123"}
    older["postgres"] = pekko["postgres"] | {"shared_buffers": "16MB"}
    older["latency"] = pekko["latency"] | {"light": light(0.01, 0.02)}
    older["plan"] = pekko["plan"] | {"light_s": 30}
    older["peak"] = {"many": {"own": [10], "baseline": [20]}}
    pekko["peak"] = pekko["peak"] | {shape: {"own": [40], "baseline": [20]} for shape in ("callers_1", "callers_64")}

    first, text = rendered({"pekko": pekko, "casty": older}, tmp_path)

    assert "| casty | 2.00 |  |  |  |  |  |" in first
    assert "| casty | 0.01 |  | 0.02 |  | 20.0 | one run of 30 s, alone |" in text
    assert "| casty | nothing (latency was not measured in rounds) |" in text
    assert "- For casty: on 2020-01-02, with actorkit 0.1.0 at commit abc123, with 16MB of database buffers." in first
    assert " | **0.50** | **0.50** |\n" in first
    assert "higher throughput for 64 callers, higher throughput for one caller" in text
