"""Splits the cases of one parametrized test between the fast and the slow tier."""

from __future__ import annotations

from collections.abc import Iterable

import pytest


def slow_after(fast: int, values: Iterable[object]) -> list[object]:
    """Parameters of which the first ``fast`` run in ``make test`` and the others in ``make test-slow``."""
    return [value if index < fast else slow(value) for index, value in enumerate(values)]


def slow(*values: object) -> object:
    """One set of parameters that runs in ``make test-slow``."""
    return pytest.param(*values, marks=pytest.mark.slow)
