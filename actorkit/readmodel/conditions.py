"""Conditions on the ordered fields of a view, as in ``view.find(starts_at=before(noon))``."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, NamedTuple

from actorkit.persistence.indexes import Declared


class Anything(Enum):
    """The type of `ANY`."""

    ANY = "any"

    def __repr__(self) -> str:
        return "ANY"


ANY: Final = Anything.ANY
"""The condition that every entry meets, for an optional filter: `view.select(tags=tag or ANY)`."""


class Range(NamedTuple):
    """A range condition for a view. Create it with `before`, `at_most`, `after`, `at_least` or `between`.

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


class _WithoutHigh(Range):
    """The result of ``between(low, None)``, which ``select`` must tell from ``at_least(low)``."""


@dataclass(frozen=True)
class OneOf:
    """A condition for `View.select` that matches any of its `values`. Create it with `one_of`."""

    values: tuple[Any, ...]


def one_of(values: Iterable[Any]) -> OneOf:
    """Return a condition for `View.select` that matches any of `values`. Without values, it matches nothing."""
    if isinstance(values, str | bytes | bytearray | Mapping | Range):
        raise TypeError("one_of takes a collection of values, not a text, a mapping or a range. Write one_of([a, b]).")
    return OneOf(tuple(values))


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
    if high is None:
        return _WithoutHigh(low, high, low_included=True)
    return Range(low, high, low_included=True)


def lacks_bound(range: Range) -> bool:
    """Return whether ``None`` was passed as a bound to the function that created the range."""
    if range.low is None:
        return range.low_included or range.high is None
    return range.high is None and (range.high_included or isinstance(range, _WithoutHigh))


def id_set(ids: Iterable[str] | Anything | None) -> frozenset[str] | None:
    """Copy the argument ``ids``, which may be an iterator. ``None`` stands for all entities."""
    if ids is None or isinstance(ids, Anything):
        return None
    if isinstance(ids, str):
        raise TypeError(f"ids must be a collection of ids, not one id. Write ids=[{ids!r}].")
    return frozenset(ids)


def is_condition(name: str, value: object, indexed: Declared) -> bool:
    """Return whether the argument ``name`` of ``View.changes`` is a condition on an indexed field of the same name.

    A value that suits the parameter stays its argument, because released programs rely on that. It causes a warning.
    """
    if value is None or all(field.name != name for field in indexed.fields):
        return False
    if not isinstance(value, int):
        return True
    warnings.warn(
        f"changes({name}={value!r}) does not filter by the indexed field {name!r}, because changes has a parameter of "
        f"that name. To filter, pass where=lambda value: value.{name} == {value!r}. Rename the field to end the "
        "ambiguity.",
        stacklevel=3,
    )
    return False
