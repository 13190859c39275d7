"""The section on more nodes, and the estimates that the page on capacity planning derives from it."""

from __future__ import annotations

from collections.abc import Iterator

from bench.compare.figures import Result, Results, number
from bench.compare.page.cells import measured_on, spread, table
from bench.compare.page.readme import between_markers
from bench.compare.page.service import middle
from bench.compare.service.sides import SCALE_SIDES

INTRODUCTION = """\
The capacity service gets {callers} callers for each node, which reserve in any of {pools:,} pools. So a node has as
many requests in flight as a single node does. The sides alternate for {rounds} rounds of {round_s:g} s.

All nodes, the database and the callers share {cores} cores, so the rates understate a cluster. The CPU time of a
reservation shows [what separate machines can do](explanation/capacity-planning.md#what-more-nodes-gain)."""

ESTIMATE = """\
These estimates come from [the CPU times of the capacity service](../benchmarks.md#more-nodes), with {callers} callers
for each node, in actorkit {release}. Parentheses hold the range of the rounds. All nodes shared {cores} cores, so each
served fewer calls than it would on a machine of its own. That gives periodic work, such as replicating views, a larger
share. A real network, uneven shares and a busy database are left out."""

NOT_MEASURED = (
    "`make compare COMPARE_ARGS=scale` measures *c* for one, three and six nodes, and writes the estimates here."
)


def _case(result: Result) -> Result:
    return result["distances"]["loopback"]["loads"]["many"]


def _rounds(case: Result, side: str, name: str) -> list[float]:
    return [each[name] for each in case["sides"][side]["rounds"]]


def scale_section(result: Result) -> Iterator[str]:
    case = _case(result)

    def cells(side: str) -> Iterator[str]:
        yield SCALE_SIDES[side].title
        yield str(result["plan"]["callers"] * SCALE_SIDES[side].scale)
        for name in ("per_second", "service_cpu_us", "server_cpu_us"):
            yield spread(_rounds(case, side, name))
        yield f"{sum(_rounds(case, side, 'retries')):,}"

    yield "## More nodes"
    yield INTRODUCTION.format_map(result["plan"] | result["machine"])
    head = ["", "callers", "reservations/s", "nodes' CPU, µs each", "database CPU, µs each", "repeated requests"]
    yield table(head, (list(cells(side)) for side in case["sides"]))
    yield (
        f"After a final kill, all {result['verified']:,} acknowledged reservations were stored exactly once. "
        + measured_on(result, result["versions"])
    )


def _estimates(result: Result) -> Iterator[str]:
    case = _case(result)

    def cells(side: str) -> Iterator[str]:
        nodes = SCALE_SIDES[side].scale
        cost_us = middle(case, side, "service_cpu_us")
        per_second = nodes * 1e6 / cost_us
        costs_us = zip(_rounds(case, "one", "service_cpu_us"), _rounds(case, side, "service_cpu_us"), strict=True)
        yield SCALE_SIDES[side].title.removeprefix("actorkit, ")
        yield number(cost_us)
        yield f"{round(per_second, -2):,.0f}"
        if nodes == 1:
            yield "1"
        else:
            yield spread([nodes * alone_us / together_us for alone_us, together_us in costs_us])
        yield f"{per_second * middle(case, side, 'server_cpu_us') / 1e6:.1f}"

    head = ["a machine for each node", "*c*, µs", "reservations/s", "times one node", "busy cores of PostgreSQL"]
    yield table(head, (list(cells(side)) for side in case["sides"]))
    yield ESTIMATE.format_map(result["plan"] | result["machine"])


def with_estimates(page: str, results: Results) -> str:
    """The text of the page on capacity planning, with the estimates from these results."""
    blocks = [NOT_MEASURED]
    if "distances" in results.get("scale", {}):
        blocks = list(_estimates(results["scale"]))
    return between_markers("The page on capacity planning", page, blocks)
