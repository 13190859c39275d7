"""Conditions on the ordered fields of a view, as in ``view.find(starts_at=before(noon))``."""

from __future__ import annotations

from typing import Any, NamedTuple

__all__ = ["Range", "after", "at_least", "at_most", "before", "between"]


class Range(NamedTuple):
    """A range condition for `View.find`. Create it with `before`, `at_most`, `after`, `at_least` or `between`.

    Attributes:
        low: The lower bound, or `None` for none.
        high: The upper bound, or `None` for none.
        low_included: Whether a value equal to `low` matches.
        high_included: Whether a value equal to `high` matches.
    """

    low: Any = None
    high: Any = None
    low_included: bool = False
    high_included: bool = False


def before(high: Any) -> Range:
    """Return a condition that matches values less than, or earlier than, `high`."""
    return Range(high=high)


def at_most(high: Any) -> Range:
    """Return a condition that matches values less than or equal to `high`."""
    return Range(high=high, high_included=True)


def after(low: Any) -> Range:
    """Return a condition that matches values greater than, or later than, `low`."""
    return Range(low=low)


def at_least(low: Any) -> Range:
    """Return a condition that matches values greater than or equal to `low`."""
    return Range(low=low, low_included=True)


def between(low: Any, high: Any) -> Range:
    """Return a condition that matches values from `low`, inclusive, to `high`, exclusive."""
    return Range(low, high, low_included=True)
