"""Finds the pools that match an availability query.

The view's indexes find pools by region, time and labels. The remaining capacity is then checked for each pool.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import Struct

from actorkit.readmodel import Query, View, after, before
from examples.capacity_service.answers import PoolView

__all__ = ["Filter", "RecentAnswers"]

_KEPT_MAX_BYTES: Final = 16 << 20
_KEY_MAX_BYTES: Final = 1 << 14
"""The most memory that a query without pool ids takes as a key of the cache."""


class Filter(Struct, frozen=True, kw_only=True):
    """The conditions of a query. ``None`` is no condition. A pool without an attribute matches no filter on it."""

    pool_ids: frozenset[str] | None = None
    region: str | None = None
    starts_before: datetime | None = None
    ends_after: datetime | None = None
    labels: tuple[tuple[str, str], ...] = ()
    min_remaining: int = 0

    def digest(self) -> str:
        """Return a hash that does not depend on the order of ids and labels."""
        ids = None if self.pool_ids is None else sorted(self.pool_ids)
        parts = (ids, self.region, self.starts_before, self.ends_after, sorted(self.labels), self.min_remaining)
        return blake2b(msgspec.msgpack.encode(parts), digest_size=8).hexdigest()

    def select(self, view: View[PoolView]) -> Query[PoolView]:
        """Return the query for the matching pools."""
        if self.pool_ids is None:
            return view.select(**self.question())
        return view.select(ids=self.pool_ids, **self.question())

    def question(self, *, ids_too: bool = False) -> dict[str, Any]:
        """Return the conditions as arguments of ``View.select`` and ``View.changes``, with or without ``pool_ids``."""
        question: dict[str, Any] = {"where": self._predicate(self.pool_ids if ids_too else None)}
        if self.region is not None:
            question["region"] = self.region
        if self.labels:
            question["labels"] = dict(self.labels)
        if self.starts_before is not None:
            question["starts_at"] = before(self.starts_before)
        if self.ends_after is not None:
            question["ends_at"] = after(self.ends_after)
        return question

    def _predicate(self, ids: frozenset[str] | None) -> Callable[[PoolView], bool] | None:
        least = self.min_remaining
        if ids is not None:
            return lambda pool: pool.remaining >= least and pool.pool_id in ids
        return (lambda pool: pool.remaining >= least) if least else None


class RecentAnswers:
    """A cache of encoded first pages, which is cleared when the view changes. Most clients send the same few queries.

    A page is not cached if the cache is full, or if its query lists pool ids.
    """

    def __init__(self, *, kept_max_bytes: int = _KEPT_MAX_BYTES) -> None:
        self._kept_max_bytes = kept_max_bytes
        self._kept: dict[tuple[Filter, int], bytes] = {}
        self._bytes = 0
        self._revision = -1

    def get(self, revision: int, wanted: Filter, limit: int) -> bytes | None:
        """Return the page that was cached at this revision of the view, if any."""
        if revision != self._revision:
            self._revision = revision
            self._kept.clear()
            self._bytes = 0
        return self._kept.get((wanted, limit))

    def keep(self, wanted: Filter, limit: int, pools: bytes) -> None:
        """Cache the page that ``get`` has just missed."""
        size = len(pools) + _KEY_MAX_BYTES
        if wanted.pool_ids is None and self._bytes + size <= self._kept_max_bytes:
            self._kept[wanted, limit] = pools
            self._bytes += size
