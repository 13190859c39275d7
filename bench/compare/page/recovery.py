"""The sections on recovery after a kill."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from bench.compare import plots
from bench.compare.figures import Result, median_resumed_s, number
from bench.compare.page.cells import extent, spread, table
from bench.compare.page.origins import GROUP_TITLES
from bench.compare.peers import Peer

INTRODUCTION = """\
Each program is killed under light load, and is started again at once. The database keeps running, and no second node
stands by. actorkit notices a crash on the same host at once. After the loss of a host it waits for the lease to expire,
which [this test](benchmark-details.md#recovery) does not show."""

DETAILS = """\
The benchmark starts a killed program again at once, as a supervisor would. Ray is the exception: only its actor's
process is killed, and Ray restarts it. Service has resumed when the first request that was due after the kill succeeds.
Requests wait in the driver during the outage; those in flight at the kill fail. The time to finish an interrupted
workflow is not measured. The kills come before the other measurements, so that all histories are short."""


def recovery_section(rows: plots.Rows) -> Iterator[str]:
    # These times do not come from alternating rounds, so a row from a faster machine must say so.
    machines_differ = len({result["machine"]["processor"] for _, result in rows}) > 1

    def cells(peer: Peer, result: Result) -> Iterator[str]:
        resumed_s = median_resumed_s(result)
        yield from (peer.title, GROUP_TITLES[peer.group])
        yield "did not resume" if resumed_s is None else number(resumed_s)
        if machines_differ:
            yield result["machine"]["processor"]

    yield "## Recovery after kill -9"
    yield INTRODUCTION
    head = ["program", "work", "serves again after, s"]
    if machines_differ:
        head.append("processor")
    yield table(head, (list(cells(peer, result)) for peer, result in rows if not peer.is_compiled))


def _resumed(peer: Peer, result: Result) -> str:
    if median_resumed_s(result) is None:
        return "did not resume"
    times_s = [each["resumed_s"] for each in result["outages"]]
    if peer.is_compiled:
        return spread(times_s)
    return extent(times_s)


def recovery_details(rows: plots.Rows, images: Path) -> Iterator[str]:
    def cells(peer: Peer, result: Result) -> Iterator[str]:
        outages = result["outages"]
        yield peer.title
        yield _resumed(peer, result)
        yield number(max(each["longest_wait_s"] for each in outages))
        yield f"{sum(each['failed'] for each in outages):,} in {len(outages)} kills"
        yield f"{result['verified']:,}"

    yield "## Recovery"
    yield DETAILS
    plots.recovery(rows, images / "compare-recovery.svg")
    yield "![Time until service resumes](images/compare-recovery.svg)"
    head = ["", "resumes after, s", "longest wait, s", "failed requests", "acknowledged and found stored"]
    yield table(head, (list(cells(*row)) for row in rows))
