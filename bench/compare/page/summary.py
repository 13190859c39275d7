"""The summary of all ratios, with the parts that are missing or were disturbed."""

from __future__ import annotations

from collections.abc import Iterator

from bench.compare.figures import (
    FEW_CALLERS_SHAPES,
    Results,
    job_pairs,
    measured,
    peak_pairs,
    transfer_pairs,
)
from bench.compare.job_systems import ISOLATED, SHARED, SYSTEMS
from bench.compare.page.cells import (
    division,
    origin,
    table,
)
from bench.compare.peers import PEERS
from bench.compare.transfers import WAYS

BUSY_MAX_PERCENT = 20
SUMMARY = """\
Each cell divides actorkit's peak throughput by the peer's, both per second. Above one, actorkit is faster.

The two sides ran in alternating rounds, and a cell shows the pair of rounds with the median ratio. actorkit ran again
beside each peer, and its rate differs widely between those runs. So divide only the two rates of one cell. In the
later tables, a single figure is the median of the rounds, and parentheses hold their range. Each row is measured
on its own, so the last column gives the release of actorkit that it measured. `+dev` marks a commit between
that release and the next."""


def _absent(results: Results) -> Iterator[str]:
    titles = {"service": "The capacity service"} | {peer.name: peer.title for peer in PEERS}
    titles |= {"transfers": "The comparison of transfers", "jobs": "The comparison of job queues"}
    titles["standby"] = "The capacity service with a standby"
    titles["large"] = "The large journal"
    titles["report"] = "The comparison of snapshots and actors"
    for name, title in titles.items():
        if problem := results.get(name, {"problem": "has not been measured"}).get("problem"):
            yield f"- **{title}** " + " ".join(problem.split()).replace("<", "&lt;").rstrip(".") + "."


def _few_callers(results: Results) -> Iterator[str]:
    rows = [
        [peer.title, *(division(peak_pairs(result, shape)) for shape in FEW_CALLERS_SHAPES), origin(result)]
        for peer, result in measured(results, "commands")
        if not peer.is_ours and FEW_CALLERS_SHAPES.keys() <= result["peak"].keys()
    ]
    if rows:
        yield "The commands above have many callers. With fewer, fewer commands share a commit:"
        yield table(["against", *FEW_CALLERS_SHAPES.values(), "release, date, commit"], rows)


def summary_section(results: Results) -> Iterator[str]:
    yield "## Summary of the other comparisons" if "distances" in results.get("service", {}) else "## Summary"
    yield SUMMARY
    shapes = "many", "one", "many_keyed", "one_keyed"
    rows = [
        [peer.title, ("workflows" if peer.group == "workflows" else "commands") + form]
        + [division(peak_pairs(result, shape, side)) for shape in shapes]
        + [origin(result)]
        for peer, result in measured(results)
        for side, form in (("baseline", ""), ("compiled", " (actorkit compiled)"))
        if side in result["peak"]["many"] and not peer.is_ours
    ]
    if cases := [case for case in results.get("transfers", {}).get("cases", ()) if case["processes"] == 1]:
        rest = "", "", origin(results["transfers"])
        rows += [
            [way.title, "transfers", *(division(transfer_pairs(case, way.name)) for case in cases), *rest]
            for way in WAYS[1:]
        ]
    if "systems" in (jobs := results.get("jobs", {})):
        rest = "", "", "", origin(jobs)
        rows += [
            [peer.title, f"jobs ({ours.title})", division(job_pairs(jobs, ours.name, peer.name)), *rest]
            for peer in SYSTEMS
            if peer.is_peer
            for ours in (ISOLATED, SHARED)
        ]
    head = ["against", "work", "many entities or runs", "one entity", "many, with keys", "one, with keys"]
    yield table([*head, "release, date, commit"], rows)
    yield from _few_callers(results)
    if absent := list(_absent(results)):
        yield "Missing from this page:"
        yield "\n".join(absent)
    machines = {peer.title: result["machine"] for peer, result in measured(results)}
    if "distances" in results.get("service", {}):
        machines["the capacity service"] = results["service"]["machine"]
    if "distances" in results.get("standby", {}):
        machines["the capacity service with a standby"] = results["standby"]["machine"]
    if cases:
        machines["transfers"] = results["transfers"]["machine"]
    if "peak" in results.get("large", {}):
        machines["the large journal"] = results["large"]["machine"]
    if "systems" in jobs:
        machines["jobs"] = jobs["machine"]
    if busy := [title for title, machine in machines.items() if machine["busy_percent"] > BUSY_MAX_PERCENT]:
        yield f"**Other work was using the machine** when these measurements began: {', '.join(busy)}."
