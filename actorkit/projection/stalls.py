"""Finds the nodes whose events no process projects into this database.

It compares cursors with the journal, so it notices every cause: a node that lacks the projection, writes into another
database, or hangs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence


class Stalls:
    """Remembers since when the cursors of each other node have been behind without moving."""

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._behind: dict[str, tuple[dict[int, int], float]] = {}

    def update(
        self, others: Mapping[str, Sequence[int]], heads: Mapping[int, int], positions: Mapping[int, int], now_s: float
    ) -> list[str]:
        """Returns the names of the stalled nodes. ``others`` are the shards of each node."""
        before = self._behind
        self._behind = {}
        for name, shards in others.items():
            cursors = {shard: positions.get(shard, 0) for shard in shards}
            if any(position < heads.get(shard, 0) for shard, position in cursors.items()):
                earlier, since_s = before.get(name, (cursors, now_s))
                self._behind[name] = (cursors, since_s if earlier == cursors else now_s)
        return sorted(name for name, (_, since_s) in self._behind.items() if now_s >= since_s + self._patience_s)
