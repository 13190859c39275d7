"""A compacted log of the changes of a map: it keeps only the latest change of each key, in order.

So its size is bounded by the number of keys, however many changes there are and however slow its readers are. The cost
of recording a change does not depend on the number of readers.
"""

from __future__ import annotations

from collections.abc import Callable

__all__ = ["ChangeLog"]


class ChangeLog:
    """Numbers the changes of one map, starting at 1, and wakes the readers that wait for the next change."""

    def __init__(self) -> None:
        self._numbers: dict[str, int] = {}
        """The number of each key's latest change. The dict is ordered by these numbers, oldest first."""
        self.newest = 0
        self.closed = False
        self._waiters: set[Callable[[], None]] = set()

    def note(self, key: str) -> None:
        """Record a change of the key."""
        self.newest += 1
        self._numbers.pop(key, None)
        self._numbers[key] = self.newest
        if self._waiters:
            self._wake()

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
        waiters, self._waiters = self._waiters, set()
        for wake in waiters:
            wake()
