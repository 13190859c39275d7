"""The sections on orders of several slots or pools. ``bench/README.md`` has their method."""

from __future__ import annotations

from collections.abc import Iterator

from bench.compare.figures import Result, number, service_pairs
from bench.compare.page.cells import (
    extent,
    ratio_extent,
    ratio_spread,
    settings_of,
    spread,
    table,
    verdict,
    versions_of,
)
from bench.compare.page.service import cpu_us, rate_cell, rounds_of

LOADS = {
    "month": "stays in 99 hotels, with 30 slots",
    "year": "stays in 99 hotels, with 365 slots",
    "halls": "a ticket and a hall, in 6 halls",
    "sold-out": "a sold-out hall",
    "pools": "a ticket and a hall as two pools",
}
DATABASES = {"local": "", "standby-2ms": ", with a standby"}
CLUSTERS = {"one": "one node", "three": "three nodes"}
SIDES = {"sql": "one SQL function"} | CLUSTERS

INTRODUCTION = """\
## Baskets

A basket reserves a unit of several things of one seller, all or nothing. {callers} callers order 1 to 7 nights in a
hotel, or one of three ticket types with a seat in its hall. The things are [slots of one
pool](../examples/capacity_service/README.md#slots), so a basket is one command. In the row with two pools it is a
transaction, in one hall. The peer has a row for each thing, and
[one SQL function](../bench/compare/programs/basket_service.py) that locks the rows in order. It rejects a sold-out
basket without a commit, whereas actorkit stores the rejection under its key. The standby is synchronous and 2 ms away.
Three nodes share the machine's cores, so they show only the cost of a cluster."""

DETAILS = """\
## Baskets

These are the loads of [the baskets](benchmarks.md#baskets), in {rounds} rounds each. A steady round lasts
{shapes[steady][round_s]:g} s. A burst lasts {shapes[burst][round_s]:g} s, after at least {shapes[burst][idle_s]:g} s
without requests. [The method](../bench/README.md#baskets) explains the columns."""


def basket_cases(result: Result, shape: str = "steady") -> dict[str, Result]:
    """The results of each load on each database, by title."""
    return {
        LOADS[load] + DATABASES[database]: shapes[shape]
        for database, loads in result["databases"].items()
        for load, shapes in loads.items()
    }


def baskets_section(result: Result) -> Iterator[str]:
    def cells(title: str, case: Result) -> Iterator[str]:
        yield title
        yield from (rate_cell(case, side) for side in SIDES)
        yield from (verdict(service_pairs(case, side, "sql")) for side in CLUSTERS)

    yield INTRODUCTION.format_map(result["plan"])
    head = ["baskets/s", *SIDES.values(), *(f"ratio of {title} to SQL" for title in CLUSTERS.values())]
    yield table(head, (list(cells(*case)) for case in basket_cases(result).items()))


def baskets_details(result: Result) -> Iterator[str]:
    steady = basket_cases(result)
    bursts = basket_cases(result, "burst")

    def cells(title: str, side: str) -> Iterator[str]:
        cases = steady[title], bursts[title]
        yield from (title, SIDES[side], extent(rounds_of(steady[title], side, "per_second")))
        yield spread(rounds_of(bursts[title], side, "per_second"))
        if side in CLUSTERS:
            yield ratio_extent(service_pairs(steady[title], side, "sql"))
            yield ratio_spread(service_pairs(bursts[title], side, "sql"))
        else:
            yield from ("", "")
        yield number(max(each for case in cases for each in rounds_of(case, side, "slowest_s")))
        yield f"{sum(each for case in cases for each in rounds_of(case, side, 'retries')):,}"
        yield cpu_us(steady[title], side, "service", "server", "standby")
        yield settings_of(steady[title]["sides"][side]["settings"])

    yield DETAILS.format_map(result["plan"])
    head = ["load", "", "steady, baskets/s", "burst, baskets/s", "steady ÷ SQL", "burst ÷ SQL", "slowest answer, s"]
    head += ["failures", "steady CPU, µs each: service + primary + standby", "note"]
    yield table(head, (list(cells(title, side)) for title in steady for side in SIDES))
    stored = f"All {result['verified']:,} acknowledged units were stored exactly once."
    yield f"{stored} {versions_of(result['versions'])}"
