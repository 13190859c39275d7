"""A histogram of durations that is cheap enough for every command: it takes no lock and has no labels."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final

__all__ = ["LATENCY_BOUNDS_S", "LONG_BOUNDS_S", "Histogram"]

LATENCY_BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""uvloop's clock counts milliseconds, so finer buckets would mean nothing."""
LONG_BOUNDS_S: Final = (*LATENCY_BOUNDS_S, 30.0, 60.0, 300.0, 1800.0)


class Histogram:
    """Counts durations since the start of the process.

    ``counts[n]`` is the number of durations above ``bounds[n - 1]`` and up to ``bounds[n]``. The last count is for
    durations above all bounds.
    """

    __slots__ = ("bounds", "counts", "sum_s")

    def __init__(self, bounds: tuple[float, ...] = LATENCY_BOUNDS_S) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum_s = 0.0

    def observe(self, duration_s: float) -> None:
        self.counts[bisect_left(self.bounds, duration_s)] += 1
        self.sum_s += duration_s

    def observe_all(self, durations_s: Iterable[float]) -> None:
        """Count each of the durations, with one call for a whole batch."""
        counts, bounds = self.counts, self.bounds
        for duration_s in durations_s:
            counts[bisect_left(bounds, duration_s)] += 1
            self.sum_s += duration_s
