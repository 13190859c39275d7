"""Bounds: do queues keep to their limits? (Promise P9.)"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from actorkit.testing.checkers.history import Violation

__all__ = ["Reading", "check_limits"]


class Reading(msgspec.Struct, frozen=True):
    """The size of something at a moment."""

    at_us: int
    name: str
    value: float


def check_limits(readings: Iterable[Reading], limits: Mapping[str, float]) -> list[Violation]:
    """No reading may be above the limit of its name; only the largest one is told of."""
    largest: dict[str, Reading] = {}
    for reading in readings:
        if reading.value > limits.get(reading.name, float("inf")):
            known = largest.get(reading.name)
            if known is None or reading.value > known.value:
                largest[reading.name] = reading
    return [
        Violation("P9", name, f"it was {each.value:g} at {each.at_us} µs, and the limit is {limits[name]:g}")
        for name, each in largest.items()
    ]
