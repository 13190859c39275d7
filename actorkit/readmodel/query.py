"""The public API for lists: ``Query``, which ``View.select`` returns."""

from __future__ import annotations

import operator
from collections.abc import Callable
from decimal import Inexact
from functools import partial
from typing import Any, Final, Generic, TypeVar, overload

from actorkit.errors import DeclarationError, Unavailable
from actorkit.persistence.indexes import check_field
from actorkit.readmodel.index import ByRange, Condition
from actorkit.readmodel.live_pages import LivePage
from actorkit.readmodel.lww_map import LwwMap
from actorkit.readmodel.pages import Order, Page, ReadOnlyEntries
from actorkit.readmodel.search import Search

V = TypeVar("V")

_PAGE_S: Final = 30e-6
_STEP_S: Final = 0.2e-6
"""The approximate costs of a page and of one step of its search, by which live pages are paced."""


class Query(Generic[V]):
    """The entries of a view that meet some conditions. Create it with `View.select`.

    A query is immutable and holds no entries: each method reads the view as it is then. Like `View.find`, the methods
    raise `JournalUnavailable` if the view lacks a partition. Once the system has stopped, `page`, `count` and `sum`
    raise `Unavailable`.
    """

    def __init__(
        self,
        values: LwwMap[V],
        name: str,
        check: Callable[[str], None],
        require: Callable[[None], None],
        conditions: tuple[Condition, ...] = (),
    ) -> None:
        self._values = values
        self._name = name
        self._check = check
        self._require = require
        self._conditions = conditions

    def select(self, /, **conditions: Any) -> Query[V]:
        """Return a query for the entries that also meet these conditions, even on the same field. See `View.select`."""
        more = [each for name, wanted in conditions.items() for each in self._values.indexes.conditions(name, wanted)]
        return Query(self._values, self._name, self._check, self._require, (*self._conditions, *more))

    def page(self, order_by: str | None = None, *, limit: int = 20, cursor: str | None = None) -> Page[V]:
        """Return one page of the entries: `query.page("-created", cursor=previous.next)`.

        Args:
            order_by: A field with a range index, with a leading `-` for descending order, or `None` to sort by id.
                Ties are sorted by id, in the same direction. Entries without a value come last, by ascending id.
            limit: The maximum number of entries, at least 1.
            cursor: The `next` of the previous page, from any node, or `None` for the first page.

        Raises:
            DeclarationError: The field has no range index.
            InvalidCursor: The cursor is damaged, or belongs to another view or order.
            ValueError: `limit` is below 1.
        """
        self._check_readable()
        return self._page(order_by, limit, cursor)[0]

    def follow(self, order_by: str | None = None, *, limit: int = 20) -> LivePage[V]:
        """Follow the first page: `async for page in query.follow("-created")`. The arguments are those of `page`.

        The iterator yields the current page, and then each page that differs from the last one. A slow reader skips
        pages. The followers of equal queries get the same `Page` object, which is computed once.

        Raises:
            Overloaded: The view has `ReadModelSettings.waiting_max` followers, or `subscribers_max` distinct queries.
        """
        self._check(self._name)
        require = partial(self._require, None)
        require()
        self._order(order_by, limit)  # Raises for a wrong argument.
        compute = partial(self._page, order_by, limit, None)
        return self._values.feeds.follow((frozenset(self._conditions), order_by, limit), compute, require)

    @overload
    def count(self, by: None = None) -> int: ...
    @overload
    def count(self, by: str) -> dict[Any, int]: ...
    def count(self, by: str | None = None) -> int | dict[Any, int]:
        """Count the entries, or the entries of each group.

        Args:
            by: An indexed field. Each of its values is a group, and so is `None`. With `by_each`, an entry is in the
                group of each of its items, or of each `(key, value)` pair. Empty groups are left out.
        """
        self._check_readable()
        search = Search(self._values.entries, self._values.indexes, self._conditions)
        if by is None and search.is_size_exact:
            return search.size
        total: int | dict[Any, int] = self._total(None, by)
        return total

    @overload
    def sum(self, field: str, by: None = None) -> Any: ...
    @overload
    def sum(self, field: str, by: str) -> dict[Any, Any]: ...
    def sum(self, field: str, by: str | None = None) -> Any:
        """Add up a field, over all entries or for each group.

        Sums are exact, and a sum of floats is rounded once. So all nodes get the same sum from the same entries.

        Args:
            field: A field with numbers or durations, which needs no index. `None` is skipped. The sum of nothing is 0.
            by: An indexed field, as for `count`.

        Raises:
            DeclarationError: The values have no such field, or `by` has no index.
            TypeError: The field holds something else.
            OverflowError: The exact sum of decimals has more than 2,000 digits.
        """
        self._check_readable()
        sample = next(iter(self._values.entries.values()), None)
        if sample is None or not hasattr(sample.value, field):
            check_field(self._name, self._values.indexed.type, field)
        try:
            return self._total(field, by)
        except Inexact:
            raise OverflowError(
                f"{self._name} cannot sum {field!r}, because the exact sum has over 2,000 digits. Limit its values."
            ) from None

    def _total(self, field: str | None, by: str | None) -> Any:
        groups = self._values.totals.get(self._values.indexes, self._conditions, field, by)
        return groups.get(None, 0) if by is None else groups

    def _check_readable(self) -> None:
        self._check(self._name)
        if self._values.feeds.closed:
            raise Unavailable(self._name, "its ActorSystem has stopped. After a new start, call system.view again")
        self._require(None)

    def _order(self, order_by: str | None, limit: int) -> Order:
        if operator.index(limit) < 1:
            raise ValueError(f"The limit of a page must be 1 or more, not {limit}.")
        if order_by is None:
            return Order(self._name, None, None)
        name = order_by.removeprefix("-")
        index = self._values.indexes.index(name)
        if not isinstance(index, ByRange):
            raise DeclarationError(f"{self._name} cannot be sorted by {name!r}. Declare by_range({name!r}).")
        return Order(self._name, order_by, index)

    def _page(self, order_by: str | None, limit: int, cursor: str | None) -> tuple[Page[V], float]:
        order = self._order(order_by, limit)
        entries = self._values.entries
        search = Search(entries, self._values.indexes, self._conditions)
        after = None if cursor is None else order.place(cursor)
        # One more key tells whether another page follows.
        keys = search.first(min(limit, len(entries)) + 1, order, after)
        shown = ReadOnlyEntries({key: entries[key] for key in keys[:limit]})
        next_cursor = None
        if len(keys) > limit:
            next_cursor = order.cursor(keys[limit - 1])
        return Page(shown, next_cursor), _PAGE_S + _STEP_S * (search.steps + 2 * len(keys))
