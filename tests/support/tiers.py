"""Splits the cases of one parametrized test between the tiers."""

from collections.abc import Iterable

import pytest


def slow_after(fast: int, values: Iterable[object], *, long_after: int | None = None) -> list[object]:
    """Parameters of which the first ``fast`` run in ``make test`` and the others in ``make test-slow``.

    With ``long_after``, only that many run in these two tiers, and the rest in ``make test-long``.
    """
    cases = list(values)
    in_ci = cases[:long_after]
    repeats = [pytest.param(value, marks=pytest.mark.long) for value in cases[len(in_ci) :]]
    return [*in_ci[:fast], *map(slow, in_ci[fast:]), *repeats]


def slow(*values: object) -> object:
    """One set of parameters that runs in ``make test-slow``."""
    return pytest.param(*values, marks=pytest.mark.slow)
