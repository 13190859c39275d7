"""Reads the points of a result file, for the tables and the plots."""

import statistics
from typing import Any, Final, TypeAlias

Point: TypeAlias = dict[str, Any]

NAMES: Final = {"actorkit": "actorkit", "ray": "Ray", "ray_batched": "Ray, batched", "python": "plain Python"}


def measured(points: list[Point]) -> list[str]:
    """Returns the implementations that have results, in the order of ``NAMES``."""
    return [name for name in NAMES if name in points[0]["runs"]]


def median(point: Point, name: str, quantity: str = "total_s") -> float:
    return statistics.median(run[quantity] for run in point["runs"][name])


def label(point: Point) -> str:
    return f"{point['x']:,}" if point["x"] else "none"
