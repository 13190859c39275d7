"""Finds the pools that match an availability query.

The view's indexes find pools by region, time and labels. Capacity and slots are then checked for each pool.
Checking a year of nights takes half a millisecond for each pool. So the view checks only a sample of a long stay, and
the pools that pass it are *candidates*, of which a request checks a bounded number in full.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from datetime import datetime
from hashlib import blake2b
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct

from actorkit.readmodel import Query, View, after, before
from examples.capacity_service.answers import PoolEntry, PoolView, SlotView
from examples.capacity_service.packed_slots import find, key_of

SLOTS_PER_PAGE: Final = 10_000
"""The most slots of candidates that one page checks. It bounds the time for which the node does not sell."""
_SAMPLE_MAX: Final = 8
_KEPT_MAX_BYTES: Final = 16 << 20
_KEY_MAX_BYTES: Final = 1 << 14
"""The most memory that a query without pool ids and slots takes as a key of the cache."""
_SLOT_MAX_BYTES: Final = 200


class Filter(Struct, frozen=True, kw_only=True):
    """The conditions of a query. ``None`` is no condition. A pool without an attribute matches no filter on it."""

    pool_ids: frozenset[str] | None = None
    region: str | None = None
    starts_before: datetime | None = None
    ends_after: datetime | None = None
    labels: tuple[tuple[str, str], ...] = ()
    min_remaining: int = 0
    """With ``slots``, it applies to each of them."""
    slots: tuple[str, ...] = ()

    @property
    def has_false_candidates(self) -> bool:
        return len(self.slots) > _SAMPLE_MAX

    def digest(self) -> str:
        """Return a hash that does not depend on the order of ids, labels and slots."""
        ids = None if self.pool_ids is None else sorted(self.pool_ids)
        parts = (ids, self.region, self.starts_before, self.ends_after, sorted(self.labels), self.min_remaining)
        return blake2b(msgspec.msgpack.encode((*parts, sorted(self.slots))), digest_size=8).hexdigest()

    def select(self, view: View[PoolEntry]) -> Query[PoolEntry]:
        """Return the query for the candidates."""
        if self.pool_ids is None:
            return view.select(**self.question())
        return view.select(ids=self.pool_ids, **self.question())

    async def page_with_slots(
        self, view: View[PoolEntry], limit: int, cursor: str | None
    ) -> tuple[list[PoolEntry], str | None]:
        """Return up to ``limit`` matching pools, and the cursor of the next page. Other requests run meanwhile."""
        query = self.select(view)
        found: list[PoolEntry] = []
        candidates_left = SLOTS_PER_PAGE // len(self.slots)
        while wanted := min(limit - len(found), candidates_left):
            page = await query.page_async(limit=wanted, cursor=cursor)
            found += self.matching(entry.value for entry in page.entries.values())
            candidates_left -= wanted
            cursor = page.next
            if cursor is None:
                break
        return found, cursor

    def matching(self, candidates: Iterable[PoolEntry]) -> list[PoolEntry]:
        """Return the candidates that have room in all slots."""
        if not self.has_false_candidates:
            return list(candidates)
        keys = [key_of(slot) for slot in self.slots]
        return [pool for pool in candidates if _has_room(pool, keys, self.min_remaining)]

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

    def answers(self, pools: Iterable[PoolEntry]) -> Iterator[PoolView]:
        """Show matching pools, each with the slots that were asked for."""
        keys = {slot: key_of(slot) for slot in self.slots}
        for pool in pools:
            packed = pool.packed_slots or b""
            slots = {slot: SlotView(*found) for slot, key in keys.items() if (found := find(packed, key))}
            yield pool.answer(slots or UNSET)

    def _predicate(self, ids: frozenset[str] | None) -> Callable[[PoolEntry], bool] | None:
        least = self.min_remaining
        if self.slots:
            # Counting from the end includes the night that is most likely not on sale yet.
            keys = [key_of(slot) for slot in self.slots[:: -math.ceil(len(self.slots) / _SAMPLE_MAX)]]
            return lambda pool: (ids is None or pool.pool_id in ids) and _has_room(pool, keys, least)
        if ids is not None:
            return lambda pool: pool.remaining >= least and pool.pool_id in ids
        return (lambda pool: pool.remaining >= least) if least else None


def _has_room(pool: PoolEntry, keys: list[bytes], least: int) -> bool:
    if pool.packed_slots is UNSET:
        return False
    for key in keys:
        found = find(pool.packed_slots, key)
        if found is None or found[1] < least:
            return False
    return True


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

    def keep(self, revision: int, wanted: Filter, limit: int, pools: bytes) -> None:
        """Cache the page that ``get`` has missed at this revision."""
        size = len(pools) + _KEY_MAX_BYTES + len(wanted.slots) * _SLOT_MAX_BYTES
        if revision == self._revision and wanted.pool_ids is None and self._bytes + size <= self._kept_max_bytes:
            self._kept[wanted, limit] = pools
            self._bytes += size
