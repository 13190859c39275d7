"""The sections of the peers that share one harness: commands, HTTP and workflows, and their recovery."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

from bench.compare import plots
from bench.compare.figures import (
    FEW_CALLERS_SHAPES,
    SHAPES,
    Result,
    Results,
    light_rounds,
    measured,
    median_resumed_s,
    number,
    peak_pairs,
    ranked_ms,
)
from bench.compare.page.cells import (
    cpu,
    division_and_range,
    measured_on,
    spread,
    table,
)
from bench.compare.peers import Peer


def _shapes(peer: Peer) -> dict[str, str]:
    """The loads of the peer's group, with their titles."""
    return {"commands": SHAPES, "http": {"many": SHAPES["many"]}, "workflows": {"many": "concurrent runs"}}[peer.group]


def _throughput(rows: plots.Rows, shape: str, title: str, unit: str) -> str:
    sides = {"baseline": "actorkit ÷ peer"}
    if any(peak_pairs(result, shape, "compiled") for _, result in rows):
        sides["compiled"] = "compiled actorkit ÷ this"

    def cells(peer: Peer, result: Result) -> Iterator[str]:
        yield from (peer.title, spread(result["peak"].get(shape, {}).get("own", [])))
        yield from (division_and_range(peak_pairs(result, shape, side)) for side in sides)
        yield cpu(result, shape, "own")

    head = [title, f"{unit}/s", *sides.values(), "CPU µs each, program + server"]
    return table(head, (list(cells(*row)) for row in rows))


def _across_rounds(rounds: list[Result], name: str) -> str:
    values = ranked_ms(rounds, name)
    if failed := values.count(math.inf):
        return f"failed in {failed} of {len(values)}"
    return spread(values)


def _light_latency(rows: plots.Rows) -> str:
    def cells(peer: Peer, result: Result) -> Iterator[str]:
        plan, own, ours = result["plan"], light_rounds(result), light_rounds(result, "baseline")
        yield peer.title
        for name in ("p50_ms", "p99_ms"):
            yield from (_across_rounds(own, name), _across_rounds(ours, name))
        slowest_ms = max(ranked_ms(own, "max_ms"))
        yield "failed" if math.isinf(slowest_ms) else number(slowest_ms)
        if "light" in result:
            yield "{light_rounds} of {light_round_s:g} s".format(**plan)
        else:
            yield "one run of {light_s:g} s, alone".format(**plan)

    head = ["at {light_rate:,}/s".format(**rows[0][1]["plan"]), "median, ms", "actorkit beside it"]
    head += ["99th percentile, ms", "actorkit beside it", "slowest, ms", "rounds"]
    return table(head, (list(cells(*row)) for row in rows))


def _latency_under_load(rows: plots.Rows) -> str:
    def cells(peer: Peer, result: Result) -> Iterator[str]:
        half, full = result["latency"]["half"], result["latency"]["full"]
        yield peer.title
        yield number(full["rate"])
        for load in (half, full):
            yield " / ".join("failed" if load[name] is None else number(load[name]) for name in ("p50_ms", "p99_ms"))
        runs = [*light_rounds(result), half, full]
        failed = sum(run["errors"] + run["timeouts"] + run["dropped"] for run in runs)
        yield f"{failed:,} of {sum(run['requests'] for run in runs):,}"
        yield f"{full['driver_cpu']:.0%}"

    head = ["", "full load, per second", "at half load", "at full load", "failed at any load", "driver's use of a core"]
    return table(head, (list(cells(*row)) for row in rows))


def _origins(rows: plots.Rows) -> str:
    titles: dict[str, list[str]] = {}
    for peer, result in rows:
        when = "on {date} with actorkit {release} at commit {commit}".format(**result["machine"])
        when += " (PostgreSQL with {shared_buffers} of buffers)".format(**result["postgres"])
        titles.setdefault(when, []).append(peer.title)
    if len(titles) == 1:
        return f"Measured {next(iter(titles))}."
    return " ".join(f"Measured {when}: {'; '.join(names)}." for when, names in titles.items())


def group_section(results: Results, images: Path, group: str, heading: str, text: str) -> Iterator[str]:
    if not (rows := measured(results, group)):
        return
    unit = "workflows" if group == "workflows" else "commands"
    yield f"## {heading}"
    yield text.format(**rows[0][1]["plan"])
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
        "The light load is the same for all. A peer's rounds alternate with rounds of actorkit, so compare the figures "
        "within a row. Each is the median of the rounds, with their range. A single run says little about the tail."
    )
    yield _light_latency(rows)
    yield (
        "Half and full load refer to each system's own capacity, and each is a single run. Latencies are in "
        "milliseconds, as median / 99th percentile."
    )
    yield _latency_under_load(rows)
    yield _origins(rows)


def large_section(result: Result) -> Iterator[str]:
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
        yield from (titles[shape], *(spread(result["peak"][shape][side]) for side in sides))
        yield division_and_range(peak_pairs(result, shape, "large", "empty"))
        yield from (*(cpu(result, shape, side) for side in sides), str(result["checkpoints"][shape]))

    head = ["calls to", *(f"commands/s, {side}" for side in sides), "large ÷ empty"]
    head += [*(f"CPU µs, {side}: program + server" for side in sides), "checkpoints"]
    yield table(head, (list(cells(shape)) for shape in result["peak"]))
    yield measured_on(result, result["versions"])


def recovery_section(rows: plots.Rows, images: Path) -> Iterator[str]:
    yield "## Recovery after kill -9"
    yield (
        "The program is killed under light load, and the benchmark starts it again at once, as a supervisor would. Ray "
        "is the exception: only its actor's process is killed, and Ray restarts it. The database keeps running, and no "
        "second node stands by. Service has resumed when the first request that was due after the kill succeeds. "
        "Requests wait in the driver during the outage; those in flight at the kill fail. The time to finish an "
        "interrupted workflow is not measured. The kills come before the other measurements, so that all histories "
        "are short. actorkit notices a crash on the same host at once. After the loss of a host it waits for the "
        "lease to expire, which this table does not show."
    )
    plots.recovery(rows, images / "compare-recovery.svg")
    yield "![Time until service resumes](images/compare-recovery.svg)"

    def cells(peer: Peer, result: Result) -> Iterator[str]:
        outages = result["outages"]
        yield peer.title
        yield "did not resume" if median_resumed_s(result) is None else spread([each["resumed_s"] for each in outages])
        yield number(max(each["longest_wait_s"] for each in outages))
        yield f"{sum(each['failed'] for each in outages):,} in {len(outages)} kills"
        yield f"{result['verified']:,}"

    head = ["", "resumes after, s", "longest wait, s", "failed requests", "acknowledged and found stored"]
    yield table(head, (list(cells(*row)) for row in rows))
    yield _origins(rows)
