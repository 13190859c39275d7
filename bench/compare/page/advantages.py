"""The table of what each peer does better."""

from __future__ import annotations

import math
from collections.abc import Iterator

from bench.compare.figures import (
    FEW_CALLERS_SHAPES,
    Result,
    Results,
    has_lower_latency,
    measured,
    median_pair,
    peak_pairs,
    ratio,
    service_pairs,
)
from bench.compare.page.cells import (
    table,
)
from bench.compare.page.service import cases
from bench.compare.page.standby import standby_cases
from bench.compare.peers import PEERS, Peer, baseline_of
from bench.compare.service.sides import PURE_SIDES, SIDES


def _measured_advantages(result: Result, ours: Result | None) -> Iterator[str]:
    for shape, text in (("many", "higher peak throughput"), ("one", "higher throughput on one entity")):
        for name, suffix in ((shape, ""), (f"{shape}_keyed", " with keys")):
            if name in result["peak"] and ratio(median_pair(peak_pairs(result, name))) < 1:
                yield text + suffix
    for shape, title in FEW_CALLERS_SHAPES.items():
        if shape in result["peak"] and ratio(median_pair(peak_pairs(result, shape))) < 1:
            yield f"higher throughput for {title.partition(',')[0]}"
    for name, title in (("p50_ms", "median"), ("p99_ms", "tail")):
        if has_lower_latency(result, name):
            yield f"lower {title} latency at light load"
    if ours is not None and max(_resumed_s(result)) < min(_resumed_s(ours)):
        yield "faster recovery"


def _resumed_s(result: Result) -> list[float]:
    return [outage["resumed_s"] or math.inf for outage in result["outages"]]


def _service_rows(results: Results) -> Iterator[list[str]]:
    result = results["service"]
    by_title = dict(cases(result))
    if "distances" in results.get("standby", {}):
        by_title |= standby_cases(results["standby"])
    better = (
        "Needs no framework. Reads are never stale. Processes hold no state, so any number of them can start at once."
    )
    for peer in result["plan"]["sides"]:
        if SIDES[peer].candidates:
            yield [SIDES[peer].title, ", ".join(_service_wins(by_title, peer)) or "nothing", better]


def _service_wins(by_title: dict[str, Result], peer: str) -> Iterator[str]:
    for name in PURE_SIDES:
        side = SIDES[name]
        pairs = {title: service_pairs(case, name, peer) for title, case in by_title.items()}
        ratios = {title: ratio(median_pair(own)) for title, own in pairs.items() if own}
        won = [title for title, value in ratios.items() if value < 1]
        if won and peer in side.rivals:
            if len(won) == len(ratios):
                won = ["every load"]
            yield f"faster than {side.title.removeprefix('actorkit, ')} ({'; '.join(won)})"


def advantages_section(results: Results) -> Iterator[str]:
    yield "## What each peer does better"
    yield (
        "A peer has the higher throughput if the median pair of rounds says so. It has the lower latency only if it "
        "had it in every one of the alternating rounds, and the faster recovery only if its slowest was faster than "
        "actorkit's fastest."
    )
    by_peer = dict(measured(results))

    def cells(peer: Peer) -> list[str]:
        if peer not in by_peer:
            return [peer.title, "not measured", peer.better]
        found = ", ".join(_measured_advantages(by_peer[peer], by_peer.get(baseline_of(peer))))
        found = found or "nothing"
        if "light" not in by_peer[peer]:
            found += " (latency was not measured in rounds)"
        return [peer.title, found, peer.better]

    rows = []
    if "distances" in results.get("service", {}):
        rows += _service_rows(results)
    yield table(
        ["", "in these measurements, against pure Python", "by design"],
        rows + [cells(peer) for peer in PEERS if peer.better],
        figures=False,
    )
    yield "[The comparison of designs](explanation/comparison.md) says when to choose which system."
