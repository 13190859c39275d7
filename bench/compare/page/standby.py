"""The sections on the capacity service with a synchronous standby, and its part of the method page."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median

from bench.compare.figures import Result, number, service_pairs
from bench.compare.page.cells import extent, ratio_extent, settings_of, table, versions_of
from bench.compare.page.service import PEER_TITLES, cores_used, cpu_us, rate_cell, ratio_rows, rounds_of, whole_cpu_us
from bench.compare.service.loads import STANDBY_LOADS, callers_of
from bench.compare.service.sides import SIDES

INTRODUCTION = """\
## The capacity service with a standby

[The manual prescribes a synchronous standby](how-to/database-failover.md) for production. Here the standby is
{standby_ms:g} ms away. An SQL statement holds its row lock until the standby has answered, so a hot pool takes one
commit at a time. A node shares each commit between all waiting commands. But its commits are serial: a command waits
for the running commit and then for its own, where SQL statements on different rows commit at once. The load with four
callers shows that cost."""

DETAILS = """\
## With a standby

One node and both SQL services run beside [a primary with a standby](benchmarks.md#the-capacity-service-with-a-standby).
The smallest commit took {commit_ms} ms. A load has {callers} callers, unless its name says otherwise.
The whole CPU is that of the service, the primary and the standby. A node is one process, while an SQL service and its
database can use all {cores} cores."""

METHOD = """\
## The capacity service with a standby

The method is that of the capacity service, with {rounds} rounds of {round_s:g} s per load, and these differences:

- **The standby** is a second PostgreSQL server with streaming replication, on the same disk and cores. Every commit
  waits until the standby has synced it. The manual's second standby is left out, because a commit waits for only one.
- **Distance.** The proxy holds the standby's acknowledgements for {standby_ms:g} ms. The services reach the primary
  directly. The whole CPU leaves out the proxy and the callers.
- **The journals** have `actorkit journal require --standby`, so the nodes also verify that the standby has each commit.
  The peers rely on the server's settings.
- **The mean wait** is the number of callers divided by the rate, because each caller always has one request in
  flight."""


def _loads(result: Result) -> Result:
    return result["distances"]["loopback"]["loads"]


def standby_cases(result: Result) -> dict[str, Result]:
    """The results of each load, by title."""
    return {f"{STANDBY_LOADS[load]}, with a standby": case for load, case in _loads(result).items()}


def standby_section(result: Result) -> Iterator[str]:
    loads = list(_loads(result).values())
    yield INTRODUCTION.format_map(result["plan"])
    rows = [[SIDES[side].title, *(rate_cell(case, side) for case in loads)] for side in loads[0]["sides"]]
    yield table(["requests/s", *(STANDBY_LOADS[load] for load in _loads(result))], [*rows, *ratio_rows(loads)])


def standby_details(result: Result) -> Iterator[str]:
    def cells(load: str, case: Result, side: str) -> Iterator[str]:
        rates = rounds_of(case, side, "per_second")
        yield from (STANDBY_LOADS[load], SIDES[side].title, extent(rates))
        yield number(callers_of(load, result["plan"]["callers"]) / median(rates) * 1e3)
        yield f"{cpu_us(case, side, 'service', 'server', 'standby')} = {whole_cpu_us(case, side):,}"
        yield f"{cores_used(case, side):.1f}"
        yield from [ratio_extent(service_pairs(case, side, peer)) for peer in SIDES[side].rivals] or ["", ""]

    yield DETAILS.format(**result["plan"], commit_ms=number(result["commit_ms"]), cores=result["machine"]["cores"])
    head = ["load", "", "requests/s", "mean wait, ms", "whole CPU, µs each: service + primary + standby", "cores used"]
    rows = (list(cells(load, case, side)) for load, case in _loads(result).items() for side in case["sides"])
    yield table([*head, "÷ one statement each", "÷ group commit"], rows)
    yield (
        f"After a final kill of the services, all {result['verified']:,} acknowledged reservations were stored exactly "
        "once. " + versions_of(result["versions"])
    )


def standby_setups(result: Result) -> Iterator[str]:
    yield METHOD.format(**result["plan"])
    rows = (
        [STANDBY_LOADS[load], *(settings_of(case["sides"][peer]["settings"]) for peer in PEER_TITLES)]
        for load, case in _loads(result).items()
    )
    yield table(["load", *PEER_TITLES.values()], rows, figures=False)
