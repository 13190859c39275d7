"""Evaluates a condition of ``find`` without an index."""

from typing import Any

from actorkit.readmodel.conditions import Range


def meets(value: Any, wanted: Any) -> bool:
    if not isinstance(wanted, Range):
        return bool(value is not None and value == wanted)
    if value is None:
        return False
    low, high = wanted.low, wanted.high
    above = low is None or value > low or (wanted.low_included and value == low)
    return bool(above and (high is None or value < high or (wanted.high_included and value == high)))
