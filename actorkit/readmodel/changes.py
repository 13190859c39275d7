"""The changes of a view as an async iterator."""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, Self, TypeVar

from actorkit.readmodel.conditions import id_set
from actorkit.readmodel.reading.guards import Guards
from actorkit.readmodel.reading.index import Entry
from actorkit.readmodel.reading.lww_map import LwwMap
from actorkit.readmodel.reading.search import SLICE

V = TypeVar("V")

_CHECKED_AT_ONCE_MAX: Final = 10 * SLICE


class Change(NamedTuple, Generic[V]):
    """A change of one entry in a view.

    Attributes:
        id: The entity's id.
        entry: The new entry, or `None` if it was removed or no longer matches the filter.
    """

    id: str
    entry: Entry[V] | None


class Changes(Generic[V]):
    """An async iterator over the changes of a view, as `View.changes` returns it. Use it from one task.

    Each entity's versions only increase, and its newest version is always delivered. A slow reader skips intermediate
    versions. Entities come in the order of their last change on this node, which may differ on other nodes.

    The iteration ends when the system stops. Call `close` to end it earlier; an unreferenced iterator closes itself. It
    holds the ids that have changed since the last read and, with a filter, the ids that match.
    """

    def __init__(
        self,
        values: LwwMap[V],
        conditions: Mapping[str, Any],
        where: Callable[[V], object] | None,
        *,
        ids: Iterable[str] | None = None,
        present: bool,
        after: int | None,
        guards: Guards | None = None,
    ) -> None:
        self._ids = id_set(ids)
        self._guards = guards or Guards.of_bare_map(values)
        self._values = values
        self._conditions = conditions
        self._where = where
        self._log = log = values.subscribe()
        self._unsubscribe = weakref.finalize(self, values.unsubscribe)
        self._awake = asyncio.Event()
        self._closed = False
        self.resumed = after is not None and log.oldest <= after <= log.newest
        """Whether the iterator continues from the position that was passed as `after`.

        That is impossible once an entry that was removed after that position is forgotten, which takes ten seconds.
        """
        self._fetched = log.newest
        if after is not None and self.resumed:
            self._fetched = after
        self._yielded_to = self._fetched
        log.readers.add(self)
        yields_present = present and not self.resumed
        filtered = where is not None or bool(conditions)
        matching: dict[str, Entry[V]] = {}
        self._has_unchecked = False
        """Whether the existing entries of a large view are still being checked, in slices."""
        self._checked_to: str | None = None
        if yields_present and ids is None and values.indexes.steps(conditions) > _CHECKED_AT_ONCE_MAX:
            self._has_unchecked = True
        elif yields_present or filtered:
            matching = self._matching(self._ids)
        self._pending: deque[str] = deque(matching if yields_present else ())
        """The ids of the entities to yield next. Their entries are looked up only when they are yielded."""
        self._present = yields_present
        self._yielded: dict[str, int] = {}
        """Prevents a change from being yielded twice.

        An entity may change again while its id is in ``_pending``, and is then yielded with its newest entry. This dict
        maps its id to the number of that change, so that the next read of the log skips it.
        """
        self._known: set[str] | None = None
        """The ids that the reader may have seen. A removal is reported only for these ids.

        It is ``None`` if there is no filter. Every removal is then reported.
        """
        if filtered:
            self._known = set() if yields_present else {*matching, *log.since(self._fetched)}

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change[V]:
        changes = await self.batch(1)
        if not changes:
            raise StopAsyncIteration
        return changes[0]

    async def batch(self, most: int) -> list[Change[V]]:
        """Wait for the next change, and return it together with those that are already available.

        Args:
            most: The maximum number of changes, at least 1.

        Returns:
            The changes. An empty list means that the iteration has ended.

        Raises:
            ValueError: `most` is below 1.
        """
        while not self._closed:
            changes = self._ready(most)
            if changes:
                return changes
            if self._has_unchecked:
                await self._guards.connection.next_turn()
                self._check_slice()
                continue
            if self._log.closed:
                break
            await self._change()
        self.close()
        return []

    def ready(self, most: int) -> list[Change[V]]:
        """Return up to `most` changes without waiting. The list is empty if nothing has changed."""
        changes = self._ready(most)
        while self._has_unchecked and len(changes) < most:
            self._check_slice()
            changes += self._take(most - len(changes))
        return changes or self._ready(most)

    def _check_slice(self) -> None:
        if not self._has_unchecked:
            return  # The iterator was closed while it waited for its turn.
        ids = list(islice(self._values.indexes.keys_after(self._checked_to, []), SLICE))
        self._has_unchecked = len(ids) == SLICE
        if ids:
            self._checked_to = ids[-1]
        self._pending.extend(self._matching(ids))

    def _ready(self, most: int) -> list[Change[V]]:
        self._guards.check_loop(self._guards.name)
        if most < 1:
            raise ValueError(f"The maximum size of a batch must be 1 or more, not {most}.")
        changes = self._take(most)
        if not changes and not self._has_unchecked and self._log.newest > self._fetched:
            self._fetch()
            changes = self._take(most)
        return changes

    @property
    def position(self) -> int | None:
        """The cursor to pass to `View.changes(after=...)` to resume from here. It is valid only in this process.

        It is `None` while the iterator is still yielding the existing entries, as requested by `present=True`.
        """
        if not self._pending and not self._has_unchecked:
            return self._fetched
        return None if self._present else self._yielded_to

    @property
    def read_to(self) -> int:
        """The number of the last change that this iterator has taken from the view's log. Internal."""
        return self._fetched

    def close(self) -> None:
        """End the iteration."""
        self._log.readers.discard(self)
        self._closed = True
        self._pending.clear()
        self._has_unchecked = False
        self._awake.set()
        self._unsubscribe()

    async def aclose(self) -> None:
        """End the iteration like ``close``. This method exists for ``contextlib.aclosing``."""
        self.close()

    async def _change(self) -> None:
        self._awake.clear()
        self._log.when_changed(self._awake.set)
        try:
            await self._awake.wait()
        finally:
            self._log.forget(self._awake.set)

    def _fetch(self) -> None:
        log = self._log
        yielded = self._yielded
        self._yielded_to = self._fetched
        self._present = False
        changed = (key for key in log.since(self._fetched) if self._ids is None or key in self._ids)
        self._pending.extend(key for key in changed if yielded.get(key) != log.number(key))
        self._fetched = log.newest
        yielded.clear()

    def _take(self, most: int) -> list[Change[V]]:
        changes: list[Change[V]] = []
        while self._pending and len(changes) < most:
            ids = [self._pending.popleft() for _ in range(min(len(self._pending), most - len(changes)))]
            for id in ids:
                number = self._log.number(id)
                if number > self._fetched:
                    self._yielded[id] = number
                    self._log.seen_early(id, self._fetched)
            changes += self._current_changes(ids)
        return changes

    def _current_changes(self, ids: list[str]) -> Iterator[Change[V]]:
        known = self._known
        entries = self._values.entries if known is None else self._matching(ids)
        for id in ids:
            entry = entries.get(id)
            if entry is not None:
                if known is not None:
                    known.add(id)
                yield Change(id, entry)
            elif known is None or id in known:
                if known is not None:
                    known.discard(id)
                yield Change(id, None)

    def _matching(self, ids: Iterable[str] | None) -> dict[str, Entry[V]]:
        return self._values.find(self._conditions, where=self._where, ids=ids, limit=None).entries
