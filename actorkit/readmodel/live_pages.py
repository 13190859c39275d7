"""Live pages: the followers of equal queries share one feed, and one timer for each view refreshes the feeds.

After each slice of work, the timer pauses in proportion to that work. That bounds a view's share of the event loop.
An outdated feed is due once its equal part of that share has paid for a refresh, so cheap feeds go first.

Only followers hold a feed, so an abandoned follower frees everything. Nothing runs while the view does not change.
"""

from __future__ import annotations

import asyncio
import math
import weakref
from collections.abc import Callable, Hashable
from contextvars import Context
from typing import Any, Final, Generic, Self, TypeAlias, TypeVar

from actorkit.errors import Overloaded
from actorkit.readmodel.pages import Page

V = TypeVar("V")
_Compute: TypeAlias = Callable[[], tuple[Page[V], float]]
"""Returns the current page, and an estimate of the seconds that it took."""

_SLICE_S: Final = 0.004
_PAUSE_PER_WORK: Final = 12
_PAUSE_MIN_S: Final = 0.05
_WAKE_S: Final = 12e-6
"""The approximate cost of handing a page to one follower."""


class _Feed(Generic[V]):
    def __init__(self, query: Hashable, compute: _Compute[V]) -> None:
        self.query = query
        self._compute = compute
        self.cost_s = 0.0
        self.due_s = math.inf
        self.revision = -1
        self.page: Page[V] | None = None
        self.error: Exception | None = None
        self.waiting: dict[asyncio.Event, bool] = {}
        """The event of each waiting follower. True means that it waits for its first page, changed or not."""

    def refresh(self, revision: int) -> None:
        """Compute the page, and wake the followers for which it is new."""
        self.revision = revision
        self.due_s = math.inf
        try:
            page, cost_s = self._compute()
            differs = page != self.page
        except Exception as error:  # noqa: BLE001 - the followers raise it
            self.error = error
            self.wake(everyone=True)
            return
        if differs:
            self.page = page
        woken = self.wake(everyone=differs)
        self.cost_s = cost_s + woken * _WAKE_S

    def wake(self, *, everyone: bool) -> int:
        events = [event for event, is_first in self.waiting.items() if everyone or is_first]
        for event in events:
            event.set()
        return len(events)


class Feeds:
    """The live pages of one view."""

    def __init__(self, revision: Callable[[], int], *, queries_max: int, followers_max: int) -> None:
        self.revision = revision
        self._queries_max = queries_max
        self._followers_max = followers_max
        self._feeds: weakref.WeakValueDictionary[Hashable, _Feed[Any]] = weakref.WeakValueDictionary()
        self._timer: asyncio.Handle | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self.followers: weakref.WeakSet[LivePage[Any]] = weakref.WeakSet()
        self.held: set[LivePage[Any]] = set()
        """The waiting followers. Without this reference, the garbage collector could take their tasks."""
        self.awaits_change = False
        """Whether the view must call ``wake`` at its next change."""
        self.closed = False

    def follow(self, query: Hashable, compute: _Compute[V], require: Callable[[], None]) -> LivePage[V]:
        """Add a follower. It calls ``require`` before each page. Raises ``Overloaded``."""
        self._loop = asyncio.get_running_loop()
        if len(self.followers) >= self._followers_max:
            what = "the view's list of followers of live pages"
            raise Overloaded(what, limit=self._followers_max, setting="ReadModelSettings.waiting_max")
        feed = self._feeds.get(query)
        if feed is None:
            if len(self._feeds) >= self._queries_max:
                what = "the view's list of distinct live pages"
                raise Overloaded(what, limit=self._queries_max, setting="ReadModelSettings.subscribers_max")
            feed = _Feed(query, compute)
            self._feeds[query] = feed
            self.wake()
        return LivePage(self, feed, require)

    def wake(self) -> None:
        """Refresh the outdated feeds soon, or after the present pause."""
        self.awaits_change = False
        if self._timer is None and self._loop is not None and not self.closed:
            self._timer = self._loop.call_soon(self._work, self._loop, context=Context())

    def close(self) -> None:
        """End the iteration of all followers."""
        self.closed = True
        if self._timer is not None:
            self._timer.cancel()
        for feed in list(self._feeds.values()):
            feed.wake(everyone=True)

    def _work(self, loop: asyncio.AbstractEventLoop) -> None:
        self._timer = None
        revision = self.revision()
        outdated = [feed for feed in self._feeds.values() if feed.revision != revision]
        if not outdated:
            self.awaits_change = bool(self._feeds)
            return
        now_s = loop.time()
        for feed in outdated:
            feed.due_s = min(feed.due_s, now_s + feed.cost_s * _PAUSE_PER_WORK * len(outdated))
        spent_s = 0.0
        for feed in sorted(outdated, key=lambda feed: feed.due_s):
            feed.refresh(revision)
            if feed.error is not None:
                del self._feeds[feed.query]
            spent_s += feed.cost_s
            if spent_s >= _SLICE_S:
                break
        self._timer = loop.call_later(max(_PAUSE_MIN_S, spent_s * _PAUSE_PER_WORK), self._work, loop)


class LivePage(Generic[V]):
    """An async iterator over the states of a page, as `Query.follow` returns it. Use it from one task.

    The iteration ends when the system stops, and after an error. Call `aclose` to end it earlier; an unreferenced
    iterator closes itself.
    """

    def __init__(self, feeds: Feeds, feed: _Feed[V], require: Callable[[], None]) -> None:
        self._feeds = feeds
        self._feed: _Feed[V] | None = feed
        self._require = require
        self._revision_min = feeds.revision()
        self._last: Page[V] | None = None
        self._awake = asyncio.Event()
        feeds.followers.add(self)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Page[V]:
        try:
            while (feed := self._feed) is not None and not self._feeds.closed:
                self._require()
                if feed.error is not None:
                    raise feed.error
                page = feed.page if feed.revision >= self._revision_min else None
                if page is not None and page is not self._last and page != self._last:
                    self._last = page
                    return page
                await self._refreshed(feed)
            raise StopAsyncIteration
        except Exception:
            await self.aclose()
            feed = None  # The traceback must not keep the feed alive.
            raise

    async def aclose(self) -> None:
        """End the iteration."""
        self._feed = None
        self._feeds.followers.discard(self)
        self._awake.set()

    async def _refreshed(self, feed: _Feed[V]) -> None:
        self._awake.clear()
        feed.waiting[self._awake] = self._last is None
        self._feeds.held.add(self)
        try:
            await self._awake.wait()
        finally:
            feed.waiting.pop(self._awake, None)
            self._feeds.held.discard(self)
