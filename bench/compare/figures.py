"""The figures that the page and the plots derive from a peer's results."""

from __future__ import annotations

import math
from statistics import median
from typing import Any

from bench.compare.peers import COMPILED, PEERS, Peer

Result = dict[str, Any]
Results = dict[str, Result]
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
FEW_CALLERS_SHAPES = {"callers_64": "64 callers, with keys", "callers_1": "one caller, with keys"}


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
            if "light" in result:
                rounds["light"] = {"own": result["light"]["compiled"]}
            rows.append((COMPILED[peer.name], result | result["compiled"] | rounds))
    return rows


def peak_pairs(result: Result, shape: str, side: str = "baseline", by: str = "own") -> list[Pair]:
    """The throughput of two sides in each interleaved round: by default, actorkit's and the peer's.

    Empty if that was not measured.
    """
    rates = result["peak"].get(shape, {})
    return list(zip(rates[side], rates[by], strict=True)) if side in rates else []


def service_pairs(case: Result, side: str, peer: str) -> list[Pair]:
    """The rates of one of the service's sides and of a peer, in each interleaved round. Empty unless both ran."""
    if not {side, peer} <= case["sides"].keys():
        return []
    return _pairs(case["sides"][side], case["sides"][peer])


def transfer_pairs(case: Result, way: str) -> list[Pair]:
    """The throughput of transactions and that of another way to transfer, in each interleaved round."""
    return _pairs(case["ways"]["transactions"], case["ways"][way])


def job_pairs(result: Result, ours: str, peer: str) -> list[Pair]:
    """The jobs a second of one of actorkit's setups and of a peer, in each interleaved round."""
    return _pairs(result["systems"][ours], result["systems"][peer])


def backlog_pairs(backlog: Result, rounds: str = "rounds") -> list[Pair]:
    """The jobs a second with a backlog and without. Empty if their rounds did not alternate."""
    if "rounds_without" not in backlog:
        return []
    return _pairs({"rounds": backlog[rounds]}, {"rounds": backlog["rounds_without"]})


def _pairs(ours: Result, theirs: Result) -> list[Pair]:
    rounds = zip(ours["rounds"], theirs["rounds"], strict=True)
    return [(own["per_second"], other["per_second"]) for own, other in rounds]


def ratio(pair: Pair) -> float:
    dividend, divisor = pair
    return dividend / divisor


def median_pair(pairs: list[Pair]) -> Pair:
    """The round with the median ratio. Of an even number of rounds, it is the lower of the middle two."""
    return sorted(pairs, key=ratio)[(len(pairs) - 1) // 2]


def light_rounds(result: Result, side: str = "own") -> list[Result]:
    """A side's latencies in each round at the light load. Older results have one run, and only of their own side."""
    if "light" in result:
        return result["light"].get(side, [])
    return [result["latency"]["light"]] if side == "own" else []


def ranked_ms(rounds: list[Result], name: str) -> list[float]:
    """A percentile of each round. One that fell on a failed request is infinite."""
    return [math.inf if each[name] is None else each[name] for each in rounds]


def latency_ms(result: Result, load: str, name: str) -> float | None:
    """A percentile under a load, as the median of its rounds. ``None`` if it fell on a failed request."""
    middle = median(ranked_ms(light_rounds(result) if load == "light" else [result["latency"][load]], name))
    return None if math.isinf(middle) else middle


def has_lower_latency(result: Result, name: str) -> bool:
    """Whether the peer's percentile at the light load was below actorkit's in each of several alternating rounds."""
    theirs, ours = (ranked_ms(light_rounds(result, side), name) for side in ("own", "baseline"))
    return len(ours) > 1 and all(their < our for their, our in zip(theirs, ours, strict=True))


def median_resumed_s(result: Result) -> float | None:
    """``None`` if the service did not resume after one of the kills."""
    times_s = [outage["resumed_s"] for outage in result["outages"]]
    return None if None in times_s else median(times_s)


def number(value: float) -> str:
    """Three significant digits below 100, and whole numbers above."""
    return f"{value:,.0f}" if value >= 99.95 else f"{value:#.3g}" if value >= 1 else f"{value:.2f}"
