"""The first page's ratios against the other systems."""

from __future__ import annotations

from collections.abc import Iterator

from bench.compare.figures import (
    FEW_CALLERS_SHAPES,
    SHAPES,
    Result,
    Results,
    job_pairs,
    measured,
    peak_pairs,
    transfer_pairs,
)
from bench.compare.job_systems import ISOLATED, SHARED, SYSTEMS
from bench.compare.page.cells import table, verdict
from bench.compare.transfers import WAYS

INTRODUCTION = """\
Each cell is a ratio: actorkit's peak throughput divided by the peer's. An empty cell was not measured.
[The setups](../bench/compare/README.md#how-the-setups-differ) describe each peer, and differ in what they store."""

COMMANDS = """\
[A command](benchmark-details.md#commands) takes units from a stock, and stores one event. "With keys" means that each
command has an idempotency key. The loads on 1,000 entities and on one have {in_flight:,} calls in flight, so many
commands can share a commit. The loads with fewer callers are closer to a service's."""

WORKFLOWS = """\
[A workflow](benchmark-details.md#workflows) runs three trivial steps, so the ratios show each engine's overhead.
Temporal's development server does not show what a production cluster can do."""

TRANSFERS = """\
[A transfer](benchmark-details.md#transfers) moves money between two accounts. The ratios compare actorkit's
transactions with two other ways, each in one process."""

JOBS = """\
[A job](benchmark-details.md#jobs) is enqueued by one process, and runs in a worker. An actorkit worker runs each job in
a slot, which can have a process of its own."""


def _commands(results: Results) -> Iterator[str]:
    peers = [(peer, result) for peer, result in measured(results, "commands", "http") if not peer.is_ours]
    if not peers:
        return
    shapes = SHAPES | FEW_CALLERS_SHAPES
    yield "### Commands"
    yield COMMANDS.format_map(peers[0][1]["plan"])
    rows = ([peer.title, *(verdict(peak_pairs(result, shape)) for shape in shapes)] for peer, result in peers)
    yield table(["against", *shapes.values()], rows)
    for peer, result in peers:
        if peer.group == "http":
            connections = result["plan"]["in_flight"]
            yield f"Against {peer.title}, actorkit also runs behind FastAPI, with {connections:,} connections."


def _workflows(results: Results) -> Iterator[str]:
    peers = [(peer, result) for peer, result in measured(results, "workflows") if not peer.is_ours]
    if not peers:
        return
    yield "### Workflows"
    yield WORKFLOWS
    rows = ([peer.title, verdict(peak_pairs(result, "many"))] for peer, result in peers)
    yield table(["against", "concurrent runs"], rows)


def _transfers(result: Result) -> Iterator[str]:
    cases = {case["load"]: case for case in result["cases"] if case["processes"] == 1}
    loads = {"uniform": "uniform accounts", "fee": "each also pays a fee to one account"}
    yield "### Transfers"
    yield TRANSFERS
    rows = ([way.title, *(verdict(transfer_pairs(cases[load], way.name)) for load in loads)] for way in WAYS[1:])
    yield table(["against", *loads.values()], rows)


def _jobs(result: Result) -> Iterator[str]:
    setups = ISOLATED, SHARED
    yield "### Jobs"
    yield JOBS
    rows = (
        [peer.title, *(verdict(job_pairs(result, ours.name, peer.name)) for ours in setups)]
        for peer in SYSTEMS
        if peer.is_peer
    )
    yield table(["against", *(ours.title for ours in setups)], rows)


def summary_section(results: Results) -> Iterator[str]:
    blocks = [*_commands(results), *_workflows(results)]
    if "cases" in results.get("transfers", {}):
        blocks += _transfers(results["transfers"])
    if "systems" in results.get("jobs", {}):
        blocks += _jobs(results["jobs"])
    if blocks:
        yield "## Summary of the other comparisons"
        yield INTRODUCTION
        yield from blocks
