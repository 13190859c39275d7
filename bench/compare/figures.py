"""The figures that the page and the plots derive from a peer's results."""

from __future__ import annotations

from statistics import median
from typing import Any

from bench.compare.peers import COMPILED, PEERS, Peer

Result = dict[str, Any]
Pair = tuple[float, float]
"""The rates of two sides in one interleaved round: a dividend and a divisor."""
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


def peak_pairs(result: Result, shape: str, side: str = "baseline", by: str = "own") -> list[Pair]:
    """The throughput of two sides in each interleaved round: by default, actorkit's and the peer's.

    Empty if that was not measured.
    """
    rates = result["peak"].get(shape, {})
    return list(zip(rates[side], rates[by], strict=True)) if side in rates else []


def transfer_pairs(case: Result, way: str) -> list[Pair]:
    """The throughput of transactions and that of another way to transfer, in each interleaved round."""
    return _pairs(case["ways"]["transactions"], case["ways"][way])


def job_pairs(result: Result, ours: str, peer: str) -> list[Pair]:
    """The jobs a second of one of actorkit's setups and of a peer, in each interleaved round."""
    return _pairs(result["systems"][ours], result["systems"][peer])


def _pairs(ours: Result, theirs: Result) -> list[Pair]:
    rounds = zip(ours["rounds"], theirs["rounds"], strict=True)
    return [(own["per_second"], other["per_second"]) for own, other in rounds]


def ratio(pair: Pair) -> float:
    """Divides the rates as ``number`` prints them, so that a reader gets the same result."""
    dividend, divisor = (float(number(rate).replace(",", "")) for rate in pair)
    return dividend / divisor


def median_pair(pairs: list[Pair]) -> Pair:
    """The round with the median ratio. Of an even number of rounds, it is the lower of the middle two."""
    return sorted(pairs, key=ratio)[(len(pairs) - 1) // 2]


def median_resumed_s(result: Result) -> float | None:
    """``None`` if the service did not resume after one of the kills."""
    times_s = [outage["resumed_s"] for outage in result["outages"]]
    return None if None in times_s else median(times_s)


def number(value: float) -> str:
    """Three significant digits below 100, and whole numbers above."""
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}" if value >= 1 else f"{value:.2f}"
