"""The view that an entity has of its shard. ``sharding/shard.py`` implements it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

__all__ = ["ShardOwnership"]


class ShardOwnership(Protocol):
    """This node's ownership of the shard that an entity belongs to."""

    number: int
    epoch: int
    """The epoch that appends to the shard carry. It also grows when the owner raises it."""
    tenure: int
    """The epoch since which no other node can have owned the shard."""
    direct: bool
    """True if calls may go straight to the shard's entities, without routing."""

    def lease_is_valid(self) -> bool:
        """Return True if the lease holds now, by a fresh reading of a clock that counts suspend time."""
        ...

    def wait_for_lease(self, then: Callable[[], None]) -> None:
        """Call ``then`` once, later: when the lease holds, or when the shard is lost and its entities have ended."""
        ...

    def raise_epoch(self, above: int) -> None:
        """Start to raise the epoch, unless it is already higher than ``above``.

        The lease is invalid until the store has confirmed the new epoch. From then on the store rejects every append
        that carries an older one.
        """
        ...
