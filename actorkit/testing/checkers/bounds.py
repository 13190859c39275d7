"""Bounds: do queues keep to their limits? (Promise P9.)"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from actorkit.testing.checkers.history import Violation

_READINGS_MIN = 8


class Reading(msgspec.Struct, frozen=True):
    """One measurement of a size, such as the length of a queue.

    Attributes:
        at_us: The time of the measurement.
        name: What was measured.
        value: The measured size.
    """

    at_us: int
    name: str
    value: float


def check_limits(readings: Iterable[Reading], limits: Mapping[str, float]) -> list[Violation]:
    """Checks that no measurement exceeds its limit.

    Args:
        readings: The measurements.
        limits: The limit for each name.

    Returns:
        One violation for each exceeded limit, with the largest reading.
    """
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


def check_growth(
    readings: Iterable[Reading], *, allowed: Mapping[str, float], warm_up: float = 0.25
) -> list[Violation]:
    """Deprecated: use ``check_limits``. Compares the lowest readings of the first and the last quarter of a run."""
    by_name: dict[str, list[Reading]] = {name: [] for name in allowed}
    for reading in sorted(readings, key=lambda reading: reading.at_us):
        by_name.get(reading.name, []).append(reading)
    violations: list[Violation] = []
    for name, found in by_name.items():
        warm = [reading.value for reading in found[int(len(found) * warm_up) :]]
        if len(warm) < _READINGS_MIN:
            raise ValueError(
                f"{name} has {len(warm)} readings after warming up, but at least {_READINGS_MIN} are needed."
            )
        quarter = len(warm) // 4
        first, last = min(warm[:quarter]), min(warm[-quarter:])
        if last - first > allowed[name]:
            what = f"its floor rose from {first:g} to {last:g}, and {allowed[name]:g} are allowed"
            violations.append(Violation("P9", name, what))
    return violations
