"""Shard (a shell): what this process holds of one shard, and the calls that wait for it.

Writes are safe by the epoch alone, which every append carries. The lease says how long answers may rest on memory: as
long as this node surely is a member, which holds for all of its shards. It is counted from before the node announced
itself, and shortened by the greatest error of the clock's rate: only that rate is trusted (Gray and Cheriton, "Leases",
1989).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from actorkit.persistence.calls import Call

__all__ = ["Leaseholder", "Shard"]


class Leaseholder(Protocol):
    """Acquires and confirms leases for all shards of the process."""

    def want(self, shard: Shard) -> None:
        """Has the shard acquired under a new epoch."""
        ...

    def confirm(self, shard: Shard, epoch: int, decided: Callable[[bool], None]) -> None:
        """Asks the store whether the shard is still ours under this epoch."""
        ...


class Shard:
    """Implements ``ShardOwnership`` for the entities of one shard."""

    __slots__ = (
        "_doubts",
        "_leaseholder",
        "_valid",
        "direct",
        "doubtful",
        "draining",
        "epoch",
        "ready",
        "shard",
        "unbroken_since",
        "waiting",
    )

    def __init__(self, shard: int, leaseholder: Leaseholder, valid: Callable[[], bool]) -> None:
        """``valid()`` says whether this node surely is a member."""
        self.shard = shard
        self.epoch: int = 0
        """The epoch under which it is owned here; 0: it is not."""
        self.unbroken_since = 0
        """The epoch since which nobody else can have owned it, and everything of it in memory counts."""
        self.ready = False
        """True if it is owned; not while its epoch is being raised."""
        self.draining = False
        """True during a hand-off: what was begun comes to its end, and no more is begun."""
        self.direct = False
        """True if its entities take calls: it is ready, and not draining."""
        self.waiting: deque[Call[Any]] = deque()
        """Calls that came while its entities took none, in order."""
        self.doubtful = False
        """True after its epoch was raised, while its entities may not know yet which of their appends are stored."""
        self._leaseholder = leaseholder
        self._valid = valid
        self._doubts: list[asyncio.Future[bool]] = []

    def drain(self) -> None:
        """Begins to hand it off."""
        self.draining, self.direct = True, False

    def lease_is_valid(self) -> bool:
        return self.ready and self._valid()

    # ---------------------------------------------------------------------------------------------- told by the store

    def acquired(self, epoch: int) -> bool:
        """Takes the epoch that the store has given. Returns true if ownership was unbroken: then memory still
        counts."""
        unbroken = self.epoch != 0 and epoch == self.epoch + 1
        self.epoch = epoch
        if not unbroken:
            self.unbroken_since = epoch
        self.ready, self.direct = True, not self.draining
        self._settle_doubts(owned=True)
        return unbroken

    def lost(self) -> None:
        """Marks the shard as not owned: nothing of it in memory counts, even if we have it again."""
        self.epoch = 0
        self.ready = self.direct = self.draining = False
        self._settle_doubts(owned=False)

    # ------------------------------------------------------------------------------------------- asked by its entities

    def confirm(self, epoch: int, decided: Callable[[bool], None]) -> None:
        self._leaseholder.confirm(self, epoch, decided)

    async def settle_doubt(self, epoch: int) -> bool:
        if self.ready and self.epoch > epoch:
            return True
        if not self.epoch:
            return False
        if self.ready:
            self.ready = self.direct = False
            self._leaseholder.want(self)
        doubt: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._doubts.append(doubt)
        return await doubt

    def _settle_doubts(self, *, owned: bool) -> None:
        doubts, self._doubts = self._doubts, []
        for doubt in doubts:
            if not doubt.done():
                doubt.set_result(owned)
