"""What the benchmarks share: the shape of a result, and a directory on a real disk."""

import importlib
import logging
import statistics
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import structlog

__all__ = ["RESULTS", "resident_mib", "result", "run_benchmark", "scratch"]

RESULTS = Path(__file__).with_name("results")


@contextmanager
def scratch() -> Iterator[Path]:
    """A directory beside the project's files: the system's temporary one is often no disk at all."""
    RESULTS.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=RESULTS) as directory:
        yield Path(directory)


def resident_mib() -> float:
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * 4096 / (1 << 20)


def result(
    question: str,
    unit: str,
    values: list[float],
    floors: list[float],
    *,
    target: float,
    at_most: bool = False,
    **details: Any,
) -> dict[str, Any]:
    """One line of the table: medians, and the median of the ratios of each turn.

    ``at_most``: the value is a cost, and the ratio must not exceed the target; else it must reach it.
    """
    return {
        "question": question,
        "unit": unit,
        "value": statistics.median(values),
        "floor": statistics.median(floors),
        "ratio": statistics.median(value / floor for value, floor in zip(values, floors, strict=True)),
        "target": target,
        "at_most": at_most,
        "values": values,
        "floors": floors,
        **details,
    }


def run_benchmark(name: str) -> list[dict[str, Any]]:
    """Runs the module ``bench.<name>`` and returns its lines. It is here so that a spawned process can import it."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    answer = importlib.import_module(f"bench.{name}").run()
    return answer if isinstance(answer, list) else [answer]
