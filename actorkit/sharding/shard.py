"""Shard: all that this process knows of one shard: where it belongs, who owns it, and the calls that wait for it.

Writes are safe by the epoch alone, which every append carries. The lease says how long answers may rest on memory: as
long as this node surely is a member, which holds for all of its shards. It is counted from before the node announced
itself, and shortened by the greatest error of the clock's rate: only that rate is trusted (Gray and Cheriton, "Leases",
1989).

Each ownership has a number, its *tenure*: the epoch since which nobody else can have owned the shard. Tenures only
grow, and whatever has no answer when one ends is routed anew. Pure.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from actorkit.persistence.calls import Call

__all__ = ["Shard"]


class Shard:
    """One shard, whoever owns it. Implements ``ShardOwnership`` for its entities."""

    def __init__(self, number: int, is_member: Callable[[], bool], ask_store: Callable[[], None]) -> None:
        """``ask_store`` is called when an entity waits for the lease."""
        self.number = number
        self.belongs_here = False
        self.belongs_to: str | None = None
        """The address of the other node that should own it, if any."""
        self.epoch: int = 0
        """The epoch under which it is owned here; 0: it is not."""
        self.tenure = 0
        """The present or last tenure here: everything of the shard in memory counts since that epoch."""
        self.ready = False
        """True if it is owned; not while its epoch is being raised."""
        self.draining = False
        """True during a hand-off: its entities get no more calls."""
        self.direct = False
        """True if its entities take calls: it is ready, and not draining."""
        self.doubtful = False
        """True after its epoch was raised, while its entities may not know yet which of their appends are stored."""
        self.owner: str | None = None
        """The other node that has said last that it owns the shard; ``None``: it is gone, or we came later."""
        self.owner_tenure = 0
        """The newest tenure that is known of any node."""
        self.refuses = False
        """True if the owner has returned a call of its own tenure, as one that stops does: it is tried again later."""
        self.waiting: list[Call[Any]] = []
        """The calls that can go neither to their entities nor to another node now."""
        self.out = 0
        """The number of calls that another node has, and has not answered."""
        self.out_to: tuple[str | None, int] | None = None
        """The node and the tenure that they went to; ``None``: one has come back, and nothing may follow them."""
        self._is_member = is_member
        self._ask_store = ask_store
        self._waiters: dict[Callable[[], None], None] = {}

    @property
    def wanted(self) -> bool:
        """True if it is to be acquired: it belongs here, or its epoch is to be raised."""
        return not self.ready and (self.belongs_here or self.epoch != 0)

    @property
    def served_tenure(self) -> int | None:
        """The tenure whose calls are taken from other nodes, if any."""
        return self.tenure if self.epoch and not self.draining else None

    def lease_is_valid(self) -> bool:
        return self.ready and self._is_member()

    def acquired(self, epoch: int) -> bool:
        """Takes the epoch that the store has given. True: ownership was unbroken, so memory still counts."""
        unbroken = self.epoch != 0 and epoch == self.epoch + 1
        self.epoch = epoch
        if not unbroken:
            self.tenure = epoch
        self.ready, self.direct, self.doubtful = True, not self.draining, True
        if self.tenure > self.owner_tenure:
            self.owner, self.owner_tenure = None, self.tenure
        return unbroken

    def drain(self) -> None:
        """Begins to hand it off. There is no way back: a call may have been returned while the next is on its way."""
        self.draining, self.direct = True, False

    def lost(self) -> None:
        """Marks the shard as not owned: nothing of it in memory counts, even if we have it again."""
        self.epoch = 0
        self.ready = self.direct = self.draining = False

    def raise_epoch(self, above: int) -> None:
        if self.ready and self.epoch <= above:
            self.ready = self.direct = False
            self._ask_store()

    def wait_for_lease(self, then: Callable[[], None]) -> None:
        if then not in self._waiters:
            self._waiters[then] = None
            self._ask_store()

    def take_waiters(self) -> list[Callable[[], None]]:
        """Takes out who has waited for the lease, if it holds now or is lost."""
        if not self._waiters or (self.epoch and not self.lease_is_valid()):
            return []
        waiters, self._waiters = self._waiters, {}
        return list(waiters)
