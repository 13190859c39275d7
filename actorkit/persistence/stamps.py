"""A node's hybrid logical clock. Ordered projections merge the shards' logs by its stamps. Pure."""

from __future__ import annotations

__all__ = ["Stamps"]


class Stamps:
    """Stamps each decision above everything that the node has heard of, and not below the wall clock."""

    __slots__ = ("last",)

    def __init__(self) -> None:
        self.last = 0
        """The greatest stamp so far. Calls and replies carry it to other nodes."""

    def next(self, time_us: int) -> int:
        self.last = stamp = time_us if time_us > self.last else self.last + 1
        return stamp

    def observe(self, stamp: int) -> None:
        """Takes note of a stamp from a call, a reply, or the last record of a shard that was acquired."""
        if stamp > self.last:
            self.last = stamp
