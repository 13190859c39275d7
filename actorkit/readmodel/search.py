"""Runs the queries of ``View.select`` on the indexes of a view.

A page walks its order from the cursor and checks the keys in growing batches, with set operations. Once the walk has
cost as much as sorting the most selective condition's keys would, it sorts those instead. So a page costs at most
about twice as much as the better of the two plans.
"""

from __future__ import annotations

import decimal
import heapq
import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import timedelta
from decimal import Decimal
from itertools import islice
from typing import Any, Final

from actorkit.readmodel.index import ByRange, Condition, Entry, Indexes, Part
from actorkit.readmodel.pages import Order, Place

_SORTING_STEPS: Final = 3
"""The cost of sorting one key. A step is the cost of checking one key in a walk."""
_PART_STEPS: Final = 5
_GROUPING_STEPS: Final = 20
_EXACT: Final = decimal.Context(prec=2_000, traps=[decimal.Inexact])
"""Has enough digits for any sum of floats."""


class Search:
    """One execution of a query. Any change of the view invalidates it."""

    def __init__(self, entries: Mapping[str, Entry[Any]], indexes: Indexes[Any], conditions: Collection[Condition]):
        self._entries = entries
        self._indexes = indexes
        self._conditions = conditions
        self._parts = sorted(indexes.parts(conditions), key=_size)
        self.steps = _PART_STEPS * sum(map(len, self._parts))
        """The work done so far. Unlike a measured time, it is the same in each run of a simulation."""

    def keys(self) -> Collection[str]:
        """Return the keys of all matches, in any order."""
        return self._matching(self._parts) if self._parts else self._entries

    def count(self) -> int:
        """Count the matches."""
        if len(self._parts) == 1 and len(self._parts[0]) == 1:
            return _size(self._parts[0])
        return len(self.keys())

    def groups(self, field: str) -> dict[Any, Collection[str]]:
        """Return the keys of the matches for each term of a field. The terms have the same order on each node."""
        index = self._indexes.index(field)
        keys = self.keys()
        groups: dict[Any, Any] = {}
        if isinstance(index, ByRange) or len(keys) * _GROUPING_STEPS < len(self._entries):
            for key in keys:
                for term in index.terms_of(getattr(self._entries[key].value, field)):
                    groups.setdefault(term, []).append(key)
        elif self._parts:
            matches = set(keys)
            groups = {term: matches.intersection(members) for term, members in index.groups()}
        else:
            groups = dict(index.groups())
        return {term: groups[term] for term in sorted(groups, key=_group_order) if groups[term]}

    def total(self, field: str, keys: Iterable[str]) -> Any:
        """Add up a field of these entries. The result does not depend on their order."""
        entries = self._entries
        values = [value for key in keys if (value := getattr(entries[key].value, field)) is not None]
        kinds = set(map(type, values))
        if kinds == {timedelta}:
            return sum(values, timedelta())
        if others := sorted(kind.__name__ for kind in kinds if not issubclass(kind, int | float | Decimal)):
            raise TypeError(f"{field} cannot be summed, because it holds {others[0]}. Sum numbers or durations.")
        if all(issubclass(kind, int) for kind in kinds):
            return sum(values)
        if any(issubclass(kind, Decimal) for kind in kinds):
            return _exact_sum(values)
        try:
            return math.fsum(values)
        except (OverflowError, ValueError):
            # Whether fsum overflows depends on the order.
            return float(_exact_sum(values))

    def first(self, wanted: int, order: Order, after: Place | None) -> list[str]:
        """Return the keys of the first matches beyond the place ``after``."""
        index = order.index
        after_key = after.key if after is not None and after.value is None else None
        if index is None:
            return self._by_key(wanted, after_key, self._parts)
        limits = [terms for field, terms in self._conditions if field == index.field.name]
        found = self._by_value(wanted, index, limits, after, order.descending) if after_key is None else []
        if len(found) < wanted and all(None in terms for terms in limits):
            unsorted: list[Part] = [part for part in (index.unset, index.invalid) if part.size]
            found += self._by_key(wanted - len(found), after_key, sorted([unsorted, *self._parts], key=_size))
        return found

    def _by_key(self, wanted: int, after: str | None, parts: list[list[Part]]) -> list[str]:
        found = self._walk(wanted, self._indexes.keys_after(after, parts), parts)
        if found is None:
            found = heapq.nsmallest(wanted, (key for key in self._matching(parts) if after is None or key > after))
        return found

    def _by_value(
        self, wanted: int, index: ByRange, limits: list[frozenset[Any]], after: Place | None, descending: bool
    ) -> list[str]:
        spans = [[index.pairs.span(*term) for term in terms if term is not None] for terms in limits]
        first = max((min((span.first for span in each), default=0) for each in spans), default=0)
        last = min((max((span.last for span in each), default=0) for each in spans), default=len(index.pairs))
        found = self._walk(wanted, index.pairs.walk(first, last, after, descending=descending), self._parts)
        if found is not None:
            return found
        values = index.values
        pairs = ((values[key], key) for key in self._matching(self._parts) if key in values)
        if after is not None:
            pairs = (pair for pair in pairs if (pair < after if descending else pair > after))
        return [key for _, key in (heapq.nlargest if descending else heapq.nsmallest)(wanted, pairs)]

    def _walk(self, wanted: int, keys: Iterator[str], parts: list[list[Part]]) -> list[str] | None:
        """Return the first ``keys`` that match, or ``None`` if sorting the matches has become the cheaper plan."""
        if not parts:
            return list(islice(keys, wanted))
        give_up_at = self.steps + _SORTING_STEPS * _size(parts[0])
        found: list[str] = []
        size = wanted
        while self.steps < give_up_at:
            batch = list(islice(keys, min(size, give_up_at - self.steps)))
            kept = self._keep(set(batch), parts)
            found += filter(kept.__contains__, batch)
            if len(found) >= wanted or not batch:
                return found[:wanted]
            size *= 2
        return None

    def _matching(self, parts: list[list[Part]]) -> Collection[str]:
        smallest, *others = parts
        self.steps += _SORTING_STEPS * _size(smallest)
        if len(smallest) == 1 and not others:
            return smallest[0].unordered()
        return self._keep(set[str]().union(*[part.unordered() for part in smallest]), others)

    def _keep(self, keys: set[str], parts: list[list[Part]]) -> set[str]:
        for each in parts:
            self.steps += sum(_PART_STEPS + min(len(keys), part.size) for part in each)
            keys = each[0].keep(keys) if len(each) == 1 else set[str]().union(*[part.keep(keys) for part in each])
        return keys


def _size(parts: list[Part]) -> int:
    return sum(part.size for part in parts)


def _group_order(term: Any) -> tuple[int, Any]:
    if isinstance(term, int | float | Decimal):
        return 0, term
    return (2, "") if term is None else (1, str(term))


def _exact_sum(values: list[Any]) -> Decimal:
    with decimal.localcontext(_EXACT):
        return sum(map(Decimal, values), Decimal())
