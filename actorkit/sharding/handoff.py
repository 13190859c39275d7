"""Hand-off: which of the shards that are owned here, and belong elsewhere, go now.

Such a shard is *drained*: its entities get no more calls, and what they have decided is stored and answered, which
takes one commit, and is waited for until ``handoff_drain_s``. Then its lease is *released*, and the next owner is told,
who acquires it at once. Only so many shards move at a time, so that a node that joins or leaves stops nobody's work.

Each look compares what is owned with where it belongs. So a placement may change, and a lease be lost, at any step.
Pure: time comes in, the shards to release go out.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

__all__ = ["Handoffs"]


class Handoffs:
    """The hand-offs of one node. ``quiet(shard)`` is true if nothing that its entities have begun is unstored.

    ``may_go(shard)`` is asked before a shard is drained, again and again until it is true.
    """

    def __init__(
        self,
        shards: Sequence[Shard],
        *,
        settings: ShardingSettings,
        quiet: Callable[[Shard], bool],
        may_go: Callable[[Shard], bool] = lambda _: True,
    ) -> None:
        self._may_go = may_go
        self.is_delayed = False
        """True if the last look has found a shard that may not go yet."""
        self._shards = shards
        self._settings = settings
        self._quiet = quiet
        self.moving: dict[Shard, float] = {}
        """Shards that drain or wait for their next owner, each with the time when that wait ends. While there are
        any, ``look`` is called again and again; else when the placement has changed."""

    def look(self, now: float) -> list[Shard]:
        """Begins to drain as many shards as there is room for. Returns those that are to be released now."""
        moving = self.moving
        for shard, until_s in list(moving.items()):
            if not shard.draining and (shard.owner is not None or shard.belongs_here or until_s <= now):
                del moving[shard]
        leaving = (shard for shard in self._shards if shard.epoch and shard.belongs_to and shard not in moving)
        self.is_delayed = False
        for shard in leaving:
            if len(moving) >= self._settings.handoffs_max:
                break
            if self._may_go(shard):
                shard.drain()
                moving[shard] = now + self._settings.handoff_drain_s
            else:
                self.is_delayed = True
        return [shard for shard, until_s in moving.items() if shard.draining and (until_s <= now or self._quiet(shard))]

    def released(self, now: float, shards: Iterable[Shard]) -> None:
        """Notes that these leases are given up, whether or not the store has answered."""
        self.moving.update(dict.fromkeys(shards, now + self._settings.handoff_confirm_s))
