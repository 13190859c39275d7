"""The figures that the page and the plots derive from a peer's results."""

from __future__ import annotations

from statistics import median
from typing import Any

from bench.compare.peers import COMPILED, PEERS, Peer

Result = dict[str, Any]
LOADS = ("light", "half", "full")
SHAPES = {
    "many": "1,000 entities",
    "many_keyed": "1,000 entities, with keys",
    "one": "one entity",
    "one_keyed": "one entity, with keys",
}
"""The titles of the loads under which throughput is measured."""


def measured(results: dict[str, Result], *groups: str) -> list[tuple[Peer, Result]]:
    """The peers of these groups, or of all, that have results. The compiled actorkit follows the pure one."""
    peers = [peer for peer in PEERS if not groups or peer.group in groups]
    rows = []
    for peer in peers:
        if "peak" in (result := results.get(peer.name, {})):
            rows.append((peer, result))
        if peer.is_ours and "compiled" in result:
            rounds = {
                name: {shape: {"own": sides["compiled"]} for shape, sides in result[name].items()}
                for name in ("peak", "cpu_us")
            }
            rows.append((COMPILED[peer.name], result | result["compiled"] | rounds))
    return rows


def ratios(result: Result, shape: str, side: str = "baseline", by: str = "own") -> list[float]:
    """One side's throughput divided by another's, for each interleaved round. By default, actorkit's by the peer's.

    Empty if that was not measured.
    """
    rates = result["peak"].get(shape, {})
    return [ours / theirs for ours, theirs in zip(rates[side], rates[by], strict=True)] if side in rates else []


def transfer_ratios(case: Result, way: str) -> list[float]:
    """The throughput of transactions divided by that of another way to transfer, for each interleaved round."""
    pairs = zip(case["ways"]["transactions"]["rounds"], case["ways"][way]["rounds"], strict=True)
    return [ours["per_second"] / theirs["per_second"] for ours, theirs in pairs]


def job_ratios(result: Result, ours: str, peer: str) -> list[float]:
    """The jobs a second of one of actorkit's setups divided by a peer's, for each interleaved round."""
    pairs = zip(result["systems"][ours]["rounds"], result["systems"][peer]["rounds"], strict=True)
    return [own["per_second"] / theirs["per_second"] for own, theirs in pairs]


def median_resumed_s(result: Result) -> float | None:
    """``None`` if the service did not resume after one of the kills."""
    times_s = [outage["resumed_s"] for outage in result["outages"]]
    return None if None in times_s else median(times_s)


def number(value: float) -> str:
    """Three significant digits below 100, and whole numbers above."""
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}" if value >= 1 else f"{value:.2f}"
