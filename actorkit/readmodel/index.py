"""The indexes of a view, which find entries by the value of a field or by a range of values.

An index by value keeps a set of keys for each value. An index by range keeps sorted pairs of value and key. A query
picks its most selective condition, goes through the matching keys in order, and checks the other conditions for each
key. Changing an entry costs one comparison unless an indexed field has changed.

A field whose value is ``None``, or not of the declared type, meets no condition. A naive datetime in a published value
counts as UTC. A query with a naive datetime for an aware field is rejected, because the caller may mean local time.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, date, datetime
from decimal import Decimal
from operator import attrgetter, itemgetter
from typing import Any, Final, Generic, NamedTuple, Protocol, TypeVar

from actorkit._util.unix_time import to_unix_us
from actorkit.errors import DeclarationError
from actorkit.persistence.indexes import NOTHING_INDEXED, Declared, IndexedField
from actorkit.readmodel.conditions import Range
from actorkit.readmodel.ordered import Keys, Order, Selection

__all__ = ["Entry", "Found", "Indexes"]

V = TypeVar("V")

_SORTING: Final = 3
"""The approximate cost of sorting one key, relative to checking one key."""


class Entry(NamedTuple, Generic[V]):
    """One entity's entry in a view.

    Attributes:
        value: The published value.
        version: The version of the entity that the value reflects.
    """

    value: V
    version: int


class Found(NamedTuple, Generic[V]):
    """The result of `View.find` or `View.scan`.

    Attributes:
        entries: The matching entries by entity id, sorted by id.
        truncated: Whether more entries match than the limit allowed.
    """

    entries: dict[str, Entry[V]]
    truncated: bool


_NO_KEYS: Final = Keys()


class _KeysInRange:
    """The keys of the entries whose indexed field lies in a range. Implements ``Selection``."""

    __slots__ = ("_first", "_last", "_pairs", "_range", "_values")

    def __init__(
        self, pairs: Sequence[tuple[Any, str]], first: int, last: int, values: Mapping[str, Any], range: Range
    ) -> None:
        self._pairs = pairs
        self._first = first
        self._last = max(first, last)
        self._values = values
        self._range = range

    def __len__(self) -> int:
        return self._last - self._first

    def __contains__(self, key: object, /) -> bool:
        value = self._values.get(key)  # type: ignore[call-overload]
        if value is None:
            return False
        low, high, low_included, high_included = self._range
        if low is not None and not (value > low or (low_included and value == low)):
            return False
        return high is None or value < high or (high_included and value == high)

    def steps(self, total: int, limit: int) -> int:
        return _SORTING * len(self)

    def in_order(self) -> Sequence[str]:
        return sorted([key for _, key in self._pairs[self._first : self._last]])


class _FieldIndex(Protocol):
    def put(self, key: str, before: Any, after: Any) -> None:
        """Update the index for an entry whose value changes from ``before`` to ``after``. ``None`` means no entry."""
        ...

    def select(self, wanted: Any) -> Selection:
        """Return the keys that meet the condition ``wanted``. Raises ``TypeError`` if it does not suit the field."""
        ...


class _ByValue:
    """An equality index: the set of keys for each value of one field."""

    def __init__(self, field: IndexedField) -> None:
        self._field = field
        self._name = field.name
        self._keys: dict[Any, Keys] = {}

    def put(self, key: str, before: Any, after: Any) -> None:
        old, new = self._value(before), self._value(after)
        if old is new or old == new:
            return
        if old is not None and (keys := self._keys.get(old)) is not None:
            keys.discard(key)
            if not keys:
                del self._keys[old]
        if new is not None:
            self._keys.setdefault(new, Keys()).add(key)

    def _value(self, shown: Any) -> Any:
        value = getattr(shown, self._name, None)
        if not _has_field_type(self._field, value):
            return None
        return _in_utc(value) if isinstance(value, datetime) else value

    def select(self, wanted: Any) -> Selection:
        if isinstance(wanted, Range):
            raise TypeError(
                f"The index on {self._field.name} does not support ranges. Declare by_range({self._field.name!r})."
            )
        if not _has_field_type(self._field, wanted):
            raise TypeError(_describe_wrong_type(self._field, wanted))
        _check_zone(self._field, wanted)
        return self._keys.get(_in_utc(wanted) if isinstance(wanted, datetime) else wanted, _NO_KEYS)


class _ByRange:
    """A range index: the keys, sorted by the value of one field."""

    def __init__(self, field: IndexedField) -> None:
        self.field = field
        self._name = field.name
        self.values: dict[str, Any] = {}
        self._order = Order()

    def put(self, key: str, before: Any, after: Any) -> None:
        old, new = getattr(before, self._name, None), getattr(after, self._name, None)
        if old is new or (type(old) is type(new) and old == new):
            return
        value = _comparable(self.field, new)
        known = self.values.pop(key, None)
        if known is not None:
            self._order.discard((known, key))
        if value is not None:
            self.values[key] = value
            self._order.add((value, key))

    def range_of(self, wanted: Any) -> Range:
        """Convert a condition to a range of comparable values. Raises ``TypeError`` if it does not suit the field."""
        range = wanted if isinstance(wanted, Range) else Range(wanted, wanted, low_included=True, high_included=True)
        return range._replace(low=self._bound(range.low), high=self._bound(range.high))

    def select(self, wanted: Any) -> Selection:
        range = self.range_of(wanted)
        low, high = range.low, range.high
        pairs = self._order.of((value, key) for key, value in self.values.items())
        first, last = 0, len(pairs)
        if low is not None:
            first = (bisect_left if range.low_included else bisect_right)(pairs, low, key=itemgetter(0))
        if high is not None:
            last = (bisect_right if range.high_included else bisect_left)(pairs, high, key=itemgetter(0))
        return _KeysInRange(pairs, first, last, self.values, range)

    def _bound(self, value: Any) -> Any:
        if value is None:
            return None
        comparable = _comparable(self.field, value)
        if comparable is None:
            raise TypeError(_describe_wrong_type(self.field, value))
        _check_zone(self.field, value)
        return comparable


class _ByWindow:
    """An index of intervals (windows), each given by a start field and an end field, for overlap queries.

    Windows are grouped by length, rounded up to a power of two, and each group is sorted by start. A window shorter
    than 2**n that ends after ``low`` starts after ``low - 2**n``. So a query needs two binary searches per group.
    """

    def __init__(self, start: _ByRange, end: _ByRange) -> None:
        self.start = start.field.name
        self.end = end.field.name
        self._starts = start.values
        self._ends = end.values
        self._class_of: dict[str, tuple[int, int]] = {}
        self._starts_by_class: dict[int, tuple[set[tuple[int, str]], Order]] = {}

    def refresh(self, key: str) -> None:
        """Index the interval of a changed entry. Call it after the indexes of its start and end fields are updated."""
        start, end = self._starts.get(key), self._ends.get(key)
        new = None if start is None or end is None else (max(0, end - start).bit_length(), start)
        old = self._class_of.get(key)
        if old == new:
            return
        if old is not None:
            length_class, start = old
            members, order = self._starts_by_class[length_class]
            members.discard((start, key))
            order.discard((start, key))
            if not members:
                del self._starts_by_class[length_class]
            del self._class_of[key]
        if new is not None:
            length_class, start = self._class_of[key] = new
            members, order = self._starts_by_class.setdefault(length_class, (set(), Order()))
            members.add((start, key))
            order.add((start, key))

    def select(self, starts: Range, ends: Range) -> Candidates | None:
        """Return the candidates for a query that restricts both the start and the end of an interval.

        The candidates include every entry that starts in the range ``starts`` and ends in the range ``ends``. Return
        ``None`` unless ``starts`` has an upper bound and ``ends`` has a lower bound.
        """
        if starts.high is None or ends.low is None:
            return None
        found: list[tuple[Sequence[tuple[int, str]], int, int]] = []
        for length_class, (members, order) in self._starts_by_class.items():
            pairs = order.of(members)
            first = bisect_left(pairs, ends.low - (1 << length_class), key=itemgetter(0))
            last = bisect_right(pairs, starts.high, key=itemgetter(0))
            if first < last:
                found.append((pairs, first, last))
        return Candidates(found)


class Candidates:
    """A superset of the keys that a query matches. Each key must still be checked against all conditions."""

    __slots__ = ("_found",)

    def __init__(self, found: Sequence[tuple[Sequence[tuple[int, str]], int, int]]) -> None:
        self._found = found

    def __len__(self) -> int:
        return sum(last - first for _, first, last in self._found)

    def steps(self) -> int:
        """Estimate the cost of going through the candidates in key order. Checking one key costs 1."""
        return _SORTING * len(self)

    def in_order(self) -> Sequence[str]:
        return sorted([key for pairs, first, last in self._found for _, key in pairs[first:last]])


def _comparable(field: IndexedField, value: Any) -> Any:
    """Convert a field's value for sorting. Return ``None`` for NaN and for a value that is not of the field's type."""
    if not _has_field_type(field, value):
        return None
    if isinstance(value, datetime):
        return to_unix_us(_in_utc(value))
    if isinstance(value, date):
        return value.toordinal()
    if isinstance(value, Decimal):
        return None if value.is_nan() else value
    return None if value != value else value


def _has_field_type(field: IndexedField, value: Any) -> bool:
    # ``datetime`` is a subclass of ``date``, but is not valid for a date field.
    return isinstance(value, field.kinds) and (not isinstance(value, datetime) or datetime in field.kinds)


def _in_utc(time: datetime) -> datetime:
    return time.replace(tzinfo=UTC) if time.utcoffset() is None else time


def _check_zone(field: IndexedField, asked: Any) -> None:
    """Raise ``TypeError`` if a query's datetime is naive and the field's is aware, or the other way round."""
    if not isinstance(asked, datetime) or (asked.utcoffset() is not None) == field.zoned:
        return
    if field.zoned:
        raise TypeError(
            f"{field.name} is a datetime with a time zone, and {asked!r} has none. Pass an aware datetime, such as "
            "datetime.now(UTC) or time.replace(tzinfo=UTC)."
        )
    raise TypeError(
        f"{field.name} is declared as a datetime without a time zone, and {asked!r} has one. Pass a naive datetime."
    )


def _describe_wrong_type(field: IndexedField, value: Any) -> str:
    kinds = " or ".join(kind.__name__ for kind in field.kinds)
    return f"{field.name} is {kinds}, not {value!r}. Query it with a value of its own type."


class Indexes(Generic[V]):
    """All indexes of one view, and the sorted list of its keys."""

    def __init__(self, entries: Mapping[str, Entry[V]], declared: Declared = NOTHING_INDEXED) -> None:
        self._entries = entries
        self._order = Order()
        values = {field.name: _ByValue(field) for field in declared.fields if not field.ordered}
        ranges = {field.name: _ByRange(field) for field in declared.fields if field.ordered}
        self._ranges = ranges
        self._by_field: Mapping[str, _FieldIndex] = {**values, **ranges}
        self._indexes: tuple[_FieldIndex, ...] = (*values.values(), *ranges.values())
        self._fields_of: Callable[[Any], Any] = attrgetter(*self._by_field) if self._by_field else id
        self._windows = [_ByWindow(ranges[start], ranges[end]) for start, end in declared.windows]

    def put(self, key: str, before: V | None, after: V | None) -> None:
        """Update all indexes for an entry whose value changes from ``before`` to ``after``. ``None`` means no entry."""
        if before is None:
            self._order.add(key)
        elif after is None:
            self._order.discard(key)
        if self._indexes and not self._indexed_alike(before, after):
            for index in self._indexes:
                index.put(key, before, after)
            for window in self._windows:
                window.refresh(key)

    def _indexed_alike(self, before: V | None, after: V | None) -> bool:
        """Return whether all indexed fields are equal in both values. This is the fast path for most changes."""
        try:
            return bool(self._fields_of(before) == self._fields_of(after))
        except AttributeError:
            return False

    def find(
        self,
        conditions: Mapping[str, Any],
        *,
        where: Callable[[V], object] | None,
        ids: Iterable[str] | None,
        limit: int | None,
    ) -> Found[V]:
        """Return the entries that meet all conditions, sorted by key. ``View.find`` describes the arguments."""
        if limit is not None and limit < 0:
            raise ValueError(f"limit must be 0 or more, or None for no limit, not {limit}.")
        if isinstance(ids, str):
            raise TypeError(f"ids must be a collection of ids, not one id. Write ids=[{ids!r}].")
        conditions = {name: wanted for name, wanted in conditions.items() if wanted is not None}
        selections = [self._index(name).select(wanted) for name, wanted in conditions.items()]
        if ids is not None:
            selections.append(Keys(key for key in ids if key in self._entries))
        total = len(self._entries)
        most = total if limit is None else limit
        keys: Sequence[str] | None = None
        if selections:
            best = min(selections, key=lambda selection: selection.steps(total, most))
            steps = best.steps(total, most)
            candidates = self._overlapping(conditions)
            if candidates is not None and candidates.steps() < steps:
                keys = candidates.in_order()
            elif steps < min(total, (most + 1) * total // (len(best) + 1)):
                keys = best.in_order()
                selections.remove(best)
        if keys is None:
            keys = self._order.of(self._entries)
        return self._check(keys, selections, where, most)

    def _overlapping(self, conditions: Mapping[str, Any]) -> Candidates | None:
        for window in self._windows:
            if window.start in conditions and window.end in conditions:
                starts = self._ranges[window.start].range_of(conditions[window.start])
                ends = self._ranges[window.end].range_of(conditions[window.end])
                return window.select(starts, ends)
        return None

    def _check(
        self, keys: Sequence[str], selections: list[Selection], where: Callable[[V], object] | None, most: int
    ) -> Found[V]:
        entries = self._entries
        if not selections and where is None:
            return Found({key: entries[key] for key in keys[:most]}, len(keys) > most)
        found: dict[str, Entry[V]] = {}
        for key in keys:
            for selection in selections:
                if key not in selection:
                    break
            else:
                entry = entries[key]
                if where is not None and not where(entry.value):
                    continue
                if len(found) == most:
                    return Found(found, True)
                found[key] = entry
        return Found(found, False)

    def _index(self, field: str) -> _FieldIndex:
        index = self._by_field.get(field)
        if index is None:
            known = ", ".join(self._by_field) or "none"
            raise DeclarationError(
                f"There is no index on {field!r}, only on {known}. Declare one with @published(indexes=...), or filter "
                "with where=...."
            )
        return index
