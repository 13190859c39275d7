"""A node's hybrid logical clock. Ordered projections merge the shards' logs by its stamps."""

from __future__ import annotations

__all__ = ["Stamps"]


class Stamps:
    """Issues stamps that are greater than every stamp this node has seen, and not less than the wall clock."""

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last = 0
        """The greatest stamp so far. Calls and replies carry it to other nodes."""

    def next(self, time_us: int) -> int:
        self.last = stamp = time_us if time_us > self.last else self.last + 1
        return stamp

    def observe(self, stamp: int) -> None:
        """Advance the clock to a stamp from a call, a reply, or the last record of an acquired shard."""
        if stamp > self.last:
            self.last = stamp
