"""Finds the pools for the page's table. No index finds the middle of a text, so a search reads every pool."""

import asyncio
import time
from contextlib import suppress
from datetime import date
from typing import Final, NamedTuple

from actorkit.readmodel import View
from examples.capacity_service.answers import PoolEntry
from examples.capacity_service.packed_slots import find, key_of

ROWS: Final = 10
SEARCH_MAX_CHARS: Final = 256
KEPT_MAX: Final = 100
KEPT_FACTOR: Final = 20
"""A result is kept this many times as long as it took to find, so the polls of a search take 5 % of a node's time."""
KEPT_MAX_S: Final = 30.0
_TO_MINUTES: Final = len("2030-08-01 15:00")


class Found(NamedTuple):
    """One page of pools, the number of all that match, and the cursor of the next page."""

    ids: list[str]
    matching: int
    next: str | None


class _Word:
    """It matches a part of a pool's id, region, labels or times, a day between those times, or a slot's whole id."""

    def __init__(self, text: str) -> None:
        self._text = text.casefold()
        self._slot = key_of(text)
        self._day: date | None = None
        with suppress(ValueError):
            self._day = date.fromisoformat(text)

    def matches(self, pool: PoolEntry) -> bool:
        text = self._text
        if text in pool.pool_id.casefold() or text in (pool.region or "").casefold():
            return True
        if any(text in f"{name}={value}".casefold() for name, value in pool.labels.items()):
            return True
        if pool.packed_slots and find(pool.packed_slots, self._slot):
            return True
        if self._day and pool.starts_at and pool.ends_at:
            return pool.starts_at.date() <= self._day <= pool.ends_at.date()
        return any(text in moment.isoformat(" ")[:_TO_MINUTES] for moment in (pool.starts_at, pool.ends_at) if moment)


class Searches:
    """Runs the searches of all viewers, and keeps the results of the latest ones."""

    def __init__(self, view: View[PoolEntry]) -> None:
        self._view = view
        self._kept: dict[tuple[str, str | None], tuple[Found, float]] = {}
        self._searching = asyncio.Lock()

    async def find(self, search: str, cursor: str | None) -> Found:
        """Return a page of the pools that match every word. Raises ``InvalidCursor``."""
        search = search[:SEARCH_MAX_CHARS]
        words = [_Word(text) for text in search.split()]
        if not words:
            pools = self._view.select()
            page = pools.page("pool_id", limit=ROWS, cursor=cursor)
            return Found(list(page.entries), pools.count(), page.next)
        # A poll that arrives during a long search gets its result, and starts no second one.
        async with self._searching:
            return await self._search(search, words, cursor)

    async def _search(self, search: str, words: list[_Word], cursor: str | None) -> Found:
        begun_s = time.monotonic()
        if (search, cursor) in self._kept:
            found, until_s = self._kept[search, cursor]
            if begun_s < until_s:
                return found
        pools = self._view.select(where=lambda pool: all(word.matches(pool) for word in words))
        page = await pools.page_async("pool_id", limit=ROWS, cursor=cursor)
        matching = len(page.entries)
        if cursor or page.next:
            matching = await pools.count_async()
        found = Found(list(page.entries), matching, page.next)
        ended_s = time.monotonic()
        if len(self._kept) >= KEPT_MAX:
            self._kept.clear()
        self._kept[search, cursor] = found, ended_s + min(KEPT_FACTOR * (ended_s - begun_s), KEPT_MAX_S)
        return found
