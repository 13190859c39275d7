"""The details of the peers that share one harness: commands, HTTP and workflows, and of the large journal."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from bench.compare import plots
from bench.compare.figures import (
    FEW_CALLERS_SHAPES,
    SHAPES,
    Result,
    Results,
    light_rounds,
    measured,
    number,
    peak_pairs,
    ranked_ms,
)
from bench.compare.page.cells import (
    cpu,
    extent,
    ratio_extent,
    ratio_spread,
    spread,
    table,
    versions_of,
)
from bench.compare.peers import Peer


def _shapes(peer: Peer) -> dict[str, str]:
    """The loads of the peer's group, with their titles."""
    return {"commands": SHAPES, "http": {"many": SHAPES["many"]}, "workflows": {"many": "concurrent runs"}}[peer.group]


def _throughput(rows: plots.Rows, shape: str, title: str, unit: str) -> str:
    has_compiled = any(peak_pairs(result, shape, "compiled") for _, result in rows)

    def cells(peer: Peer, result: Result) -> Iterator[str]:
        yield from (peer.title, spread(result["peak"].get(shape, {}).get("own", [])))
        yield ratio_extent(peak_pairs(result, shape))
        if has_compiled:
            yield ratio_spread(peak_pairs(result, shape, "compiled"))
        yield cpu(result, shape, "own")

    head = [title, f"{unit}/s", "actorkit ÷ this"]
    if has_compiled:
        head.append("compiled actorkit ÷ this")
    return table([*head, "CPU µs each, program + server"], (list(cells(*row)) for row in rows))


def _drift(rows: plots.Rows) -> Iterator[str]:
    """Says how far actorkit's rate beside the peers was from its own row, which is why rows must not be divided."""
    ours, own = rows[0]
    if not ours.is_ours:
        return
    multiples = [
        median(sides["baseline"]) / median(own["peak"][shape]["own"])
        for _, result in rows
        for shape, sides in result["peak"].items()
        if "baseline" in sides and shape in own["peak"]
    ]
    if multiples:
        yield (
            "Do not divide the rates of two rows. actorkit's row comes from rounds of its own, and each ratio from "
            "rounds in which actorkit alternated with that peer. There actorkit ran at "
            f"{extent(multiples) or number(multiples[0])} times the rate in its row."
        )


def _across_rounds(rounds: list[Result], name: str) -> str:
    values = ranked_ms(rounds, name)
    if failed := values.count(math.inf):
        return f"failed in {failed} of {len(values)}"
    return spread(values)


def _latency_ratio(ours: list[Result], theirs: list[Result], name: str) -> str:
    """actorkit's percentile divided by the peer's, in the alternating rounds."""
    ours_ms = ranked_ms(ours, name)
    theirs_ms = ranked_ms(theirs, name)
    if math.inf in ours_ms:
        return f"actorkit {_across_rounds(ours, name)}"
    if not ours_ms or math.inf in theirs_ms:
        return ""
    return ratio_spread(list(zip(ours_ms, theirs_ms, strict=True)))


def _light_latency(rows: plots.Rows) -> str:
    def cells(peer: Peer, result: Result) -> Iterator[str]:
        plan, own, ours = result["plan"], light_rounds(result), light_rounds(result, "baseline")
        yield peer.title
        for name in ("p50_ms", "p99_ms"):
            yield from (_across_rounds(own, name), _latency_ratio(ours, own, name))
        slowest_ms = max(ranked_ms(own, "max_ms"))
        yield "failed" if math.isinf(slowest_ms) else number(slowest_ms)
        if "light" in result:
            yield "{light_rounds} of {light_round_s:g} s".format(**plan)
        else:
            yield "one run of {light_s:g} s, alone".format(**plan)

    head = ["at {light_rate:,}/s".format(**rows[0][1]["plan"]), "median, ms", "actorkit ÷ this"]
    head += ["99th percentile, ms", "actorkit ÷ this", "slowest, ms", "rounds"]
    return table(head, (list(cells(*row)) for row in rows))


def _latency_under_load(rows: plots.Rows) -> str:
    def cells(peer: Peer, result: Result) -> Iterator[str]:
        half, full = result["latency"]["half"], result["latency"]["full"]
        yield peer.title
        yield f"{full['rate'] / median(result['peak']['many']['own']):.0%}"
        for load in (half, full):
            yield " / ".join("failed" if load[name] is None else number(load[name]) for name in ("p50_ms", "p99_ms"))
        runs = [*light_rounds(result), half, full]
        failed = sum(run["errors"] + run["timeouts"] + run["dropped"] for run in runs)
        yield f"{failed:,} of {sum(run['requests'] for run in runs):,}"
        yield f"{full['driver_cpu']:.0%}"

    head = ["", "full load, % of peak", "at half load", "at full load", "failed at any load", "driver's use of a core"]
    return table(head, (list(cells(*row)) for row in rows))


def group_details(results: Results, images: Path, group: str, heading: str, text: str) -> Iterator[str]:
    if not (rows := measured(results, group)):
        return
    unit = "workflows" if group == "workflows" else "commands"
    yield f"## {heading}"
    yield text.format(**rows[0][1]["plan"])
    yield from _drift(rows)
    shapes = _shapes(rows[0][0])
    plots.throughput(rows, shapes, unit, images / f"compare-{group}-throughput.svg")
    yield f"![{heading}: peak throughput](images/compare-{group}-throughput.svg)"
    yield from (_throughput(rows, shape, title, unit) for shape, title in shapes.items())
    for shape, title in FEW_CALLERS_SHAPES.items():
        if having := [(peer, result) for peer, result in rows if shape in result["peak"]]:
            yield _throughput(having, shape, title, unit)
    plots.latency(rows, images / f"compare-{group}-latency.svg")
    yield f"![{heading}: latency at light, half and full load](images/compare-{group}-latency.svg)"
    yield (
        "The light load is the same for all. A peer's rounds alternate with rounds of actorkit. These ratios divide "
        "latencies, so above one actorkit is slower. A single run says little about the tail."
    )
    yield _light_latency(rows)
    yield (
        "Half and full load refer to each system's own capacity, and each is a single run. The driver measures that "
        "capacity anew, so it can differ from the peak in the first table. Latencies are in milliseconds, as median / "
        "99th percentile."
    )
    yield _latency_under_load(rows)


def large_details(result: Result) -> Iterator[str]:
    yield "## A large journal"
    yield (
        "The same commands run in pure Python on two journals. One starts empty. The other starts with {events:,} "
        "events of {entities:,} entities, and takes {gb:g} GB. SQL copies these events from ones that actorkit wrote. "
        "Half of them have a key, and each entity's events are spread over the whole table. The indexes are built "
        "afterwards, so they are denser than grown ones. PostgreSQL has {shared_buffers} of buffers, and the machine "
        "has {memory_gib} GiB. A journal that exceeds the machine's memory is not measured.\n\n"
        "The two nodes alternate for {rounds} rounds of {round_s:g} s per load. Both restart before the first. "
        "In the last load, each call picks any entity at random, after a warm-up that fills the node with active "
        "entities. Most calls then recover an entity from the large journal, or create one in the other. By the end, "
        "the empty journal has grown to {empty:,} events."
    ).format_map(result["plan"] | result["journal"] | result["postgres"] | result["machine"] | result["added"])
    titles, sides = SHAPES | {"spread": "all entities"}, ("empty", "large")

    def cells(shape: str) -> Iterator[str]:
        yield from (titles[shape], spread(result["peak"][shape]["large"]))
        yield ratio_spread(peak_pairs(result, shape, "large", "empty"))
        yield from (*(cpu(result, shape, side) for side in sides), str(result["checkpoints"][shape]))

    head = ["calls to", "commands/s, large", "large ÷ empty"]
    head += [*(f"CPU µs, {side}: program + server" for side in sides), "checkpoints"]
    yield table(head, (list(cells(shape)) for shape in result["peak"]))
    yield versions_of(result["versions"])
