"""Fencing of calls that a node makes as the owner of a shard, such as the steps of a workflow run.

Such a call carries a *fence*: the caller's shard, and the tenure under which its node owns that shard. Once the shard
has moved, the new owner continues the caller's work, and a late call of the former owner must have no effect. The
sending node checks its own lease before the call leaves. The receiving node remembers the newest tenure that it has
seen for each shard, and rejects calls of older ones.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from actorkit.persistence.calls import Call
from actorkit.persistence.ownership import ShardOwnership

__all__ = ["FENCED_OFF", "Fences"]

FENCED_OFF: Final = "its caller has moved to another node"
"""The reason in the error of a call whose fence is outdated."""


class Fences:
    """Checks the fences of the calls that one node sends and receives."""

    def __init__(self, shard: Callable[[int], ShardOwnership]) -> None:
        """``shard`` returns the shard with a given number."""
        self._shard = shard
        self._newest: dict[int, int] = {}
        """The newest tenure that a received call has named, by the caller's shard."""

    def holds(self, call: Call[Any]) -> bool:
        """Return False if this node made the call for a shard that another node may own by now.

        Ask each time that the call is sent, because it may have waited while the shard moved.
        """
        if call.fence is None or call.remote is not None:
            return True
        shard = self._shard(call.fence[0])
        return shard.tenure == call.fence[1] and shard.lease_is_valid()

    def admit(self, call: Call[Any], receiver: ShardOwnership) -> bool:
        """Return True if an entity of the shard ``receiver`` may run this fenced call, and remember its tenure."""
        assert call.fence is not None
        shard, tenure = call.fence
        if call.key is None and shard == receiver.number:
            # The caller writes to its own shard, so the epoch of the append does the rest of the fencing.
            return tenure == receiver.tenure
        if tenure < self._newest.get(shard, 0) or not self.holds(call):
            return False
        self._newest[shard] = tenure
        return True
