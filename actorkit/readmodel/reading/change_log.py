"""A compacted log of the changes of a map: it keeps only the latest change of each key, in order.

So its size is bounded by the number of keys, however many changes there are and however slow its readers are. The cost
of recording a change does not depend on the number of readers.

A key that the map has forgotten stays only while a reader may have seen its entry, and has not read its removal.
"""

from __future__ import annotations

import weakref
from bisect import bisect_left
from collections.abc import Callable
from typing import Protocol


class Reader(Protocol):
    """A reader of a ``ChangeLog``."""

    @property
    def read_to(self) -> int:
        """The number of the last change that the reader has taken from the log."""
        ...


class ChangeLog:
    """Numbers the changes of one map, starting at 1, and wakes the readers that wait for the next change."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        """The number of each key's latest change. The dict is ordered by these numbers, oldest first."""
        self._born: dict[str, int] = {}
        """For keys that have appeared since the log began: a reader that has read less has never seen the key."""
        self._retired: dict[str, None] = {}
        self.readers: weakref.WeakSet[Reader] = weakref.WeakSet()
        self.oldest = 0
        """The number of the newest change that was dropped. A reader cannot resume from before it."""
        self.newest = 0
        self.closed = False
        self._waiters: set[Callable[[], None]] = set()

    def __len__(self) -> int:
        return len(self._numbers)

    def note(self, key: str, *, is_new: bool = False) -> None:
        """Record a change of the key. ``is_new`` says that it had no entry before."""
        self.newest += 1
        if self._numbers.pop(key, None) is None and is_new:
            self._born[key] = self.newest
        if self._retired:
            self._retired.pop(key, None)
        self._numbers[key] = self.newest
        if self._waiters:
            self._wake()

    def seen_early(self, key: str, read_to: int) -> None:
        """Record that a reader has seen the key's present entry, although it has read the log only to ``read_to``."""
        if self._born.get(key, 0) > read_to:
            self._born[key] = read_to

    def retire(self, key: str) -> None:
        """Let ``sweep`` drop a key whose last change was its removal."""
        if key in self._numbers:
            self._retired[key] = None

    def sweep(self) -> None:
        """Drop the retired keys that no reader needs."""
        if not self._retired:
            return
        positions = sorted(reader.read_to for reader in self.readers)
        for key in list(self._retired):
            number = self._numbers[key]
            # Equal places mean that no reader stands between the key's first entry and its removal.
            if bisect_left(positions, self._born.get(key, 0)) == bisect_left(positions, number):
                del self._retired[key], self._numbers[key]
                self._born.pop(key, None)
                self.oldest = max(self.oldest, number)
        for table in (self._retired, self._numbers, self._born):
            if not table:
                table.clear()  # An empty dict keeps its capacity.

    def number(self, key: str) -> int:
        """Return the number of the key's latest change, or 0 if it has not changed."""
        return self._numbers.get(key, 0)

    def since(self, number: int) -> list[str]:
        """Return the keys that have changed after change ``number``, in the order of their latest changes."""
        keys: list[str] = []
        for key in reversed(self._numbers):
            if self._numbers[key] <= number:
                break
            keys.append(key)
        keys.reverse()
        return keys

    def when_changed(self, wake: Callable[[], None]) -> None:
        """Call ``wake`` once, at the next change or when the log is closed. If it is closed, call it at once."""
        if self.closed:
            wake()
        else:
            self._waiters.add(wake)

    def forget(self, wake: Callable[[], None]) -> None:
        """Remove a callback that was registered with ``when_changed``."""
        self._waiters.discard(wake)

    def close(self) -> None:
        """End the log, and wake its readers."""
        self.closed = True
        self._wake()

    def _wake(self) -> None:
        waiters = self._waiters
        self._waiters = set()
        for wake in waiters:
            wake()
