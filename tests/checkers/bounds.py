"""Bounds: do queues keep to their limits? (Promise P9.)"""

from collections.abc import Iterable, Mapping

import msgspec

from actorkit.testing.checkers.history import Violation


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
