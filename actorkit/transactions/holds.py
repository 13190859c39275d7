"""The entities that transactions hold on this node, and the rule that prevents deadlocks.

A transaction takes its entities in ascending order of rank. If all transactions agreed on the ranks, they could never
wait for each other in a circle. But a rank depends on the entity's load, so two of them may disagree.

The rule: a transaction may wait for a held entity only if all the ranks that it holds are below the rank under which
that entity is held. Along any chain of waiting transactions the highest held rank then grows, so the chain cannot be a
circle. A transaction that breaks the rule is sent back, and its coordinator runs it again.

Most holds end within milliseconds, so only those that last for a whole tick are checked.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from actorkit.errors import Unavailable
from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.persistence.entity import Entity
from actorkit.transactions.hops import HOP_SIGNATURE, Hop, Rank, Verdict
from actorkit.transactions.order import Loads

if TYPE_CHECKING:
    import asyncio

    from actorkit.journal.partitioned.store import PartitionedStore

__all__ = ["Holds"]

_TICK_S: Final = 0.02


class Holds:
    """The services that the participants of one node share. ``EntityServices.provided`` returns it."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        *,
        begin: Callable[[Call[Any]], asyncio.Future[Any]],
        is_reachable: Callable[[PersistenceId], bool],
        router: PartitionedStore | None = None,
    ) -> None:
        """``begin`` sends a hop. ``is_reachable`` returns whether a call to an entity can be delivered at present."""
        self._loop = loop
        self.begin = begin
        self.is_reachable = is_reachable
        self.router = router
        self._loads = Loads()
        self._new: dict[Entity, Rank] = {}
        """The entities that were taken since the last tick, each with the rank under which it is held."""
        self._old: dict[Entity, Rank] = {}
        self._timer: asyncio.TimerHandle | None = None

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def why_stalled(self, hop: Hop) -> str:
        """Return why the partition of one of the hop's entities cannot commit, or "" if all can."""
        if self.router is not None and any(each.is_stalled for each in self.router.partitions.all):
            for stop in hop.stops:
                if (partition := self.router.partitions.of_stream(stop.stream)).is_stalled:
                    return partition.why_stalled
        return ""

    def visit(self, entity: Entity) -> int:
        """Count a transaction's visit to an entity, and return the entity's load level."""
        waiting = len(entity.waiting or ())
        return self._loads.visit(entity.stream, version=entity.sequence, waiting=waiting, now_s=self._loop.time())

    def add(self, entity: Entity, rank: Rank) -> None:
        """Record that a transaction holds an entity while it waits for its next one."""
        self._new[entity] = rank
        if self._timer is None:
            self._timer = self._loop.call_later(_TICK_S, self._tick)

    def remove(self, entity: Entity) -> None:
        if self._new.pop(entity, None) is None:
            self._old.pop(entity, None)

    def _tick(self) -> None:
        for entity, rank in self._old.items():
            for call in entity.waiting or ():
                if call.handler.signature is HOP_SIGNATURE and call.progress == "queued":
                    self._send_back_if_out_of_order(call, entity, rank)
        self._old |= self._new
        self._new = {}
        self._timer = self._loop.call_later(_TICK_S, self._tick) if self._old else None

    def _send_back_if_out_of_order(self, call: Call[Any], entity: Entity, held_as: Rank) -> None:
        hop: Hop = call.args[0]
        if hop.held is None or hop.held < held_as:
            return
        error = Unavailable(entity.stream, "it was held by a transaction that takes its entities in another order")
        if call.attempt > 1:
            # An earlier attempt of this hop may have committed, so the sender must get an unknown outcome.
            call.fail(error)
        else:
            call.reply(Verdict(error=error, try_again=True, levels={entity.stream: self.visit(entity)}))
