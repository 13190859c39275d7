"""Ownership (a shell): carries out which shards this node takes, serves and hands off. Implements ``Sharing``.

Decisions are made by ``Handoffs``; shards are had through ``Leases``, calls on their way are told through ``Router``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence

import msgspec

from actorkit.sharding.handoff import (
    AskNow,
    Drain,
    Evict,
    Handoffs,
    Offer,
    Phase,
    Release,
    Serve,
    Unwant,
    Want,
)
from actorkit.sharding.messages import ShardReleased
from actorkit.sharding.region import Region
from actorkit.sharding.router import Router
from actorkit.sharding.shard import Shard

__all__ = ["Ownership"]

_TIMER_MIN_S = 0.001

_EXPLAINED_S = 1.0
"""By when whoever has handed a shard over has said so; an acquired one of which nobody has was taken over."""


class Ownership:
    """The shards of one node."""

    def __init__(
        self,
        core: Handoffs,
        *,
        router: Router,
        region: Region,
        send: Callable[[str, msgspec.Struct], bool],
        serves: Callable[[dict[int, int]], None],
    ) -> None:
        """``region`` has been started. ``serves`` is told which shards take calls here, each with its tenure, at the
        end of a turn of the loop in which that has changed."""
        self._core = core
        self._router = router
        self._shard = region.shard
        self._evict = region.evict
        self._begin_task = region.begin_task
        self._leases = region.leases
        self._send = send
        self._serves = serves
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._telling: asyncio.Handle | None = None
        self._carrying_out = False
        self.served: dict[int, int] = {}
        """Shards whose calls are taken here, each with its tenure."""
        self._offered: set[int] = set()
        """Shards that others have given up for this node, which has not acquired them yet."""
        self._unexplained: dict[int, float] = {}
        """Shards that this node has acquired, and when: that they were given up for it may be on its way."""
        self.moved = 0
        """For metrics: shards that were handed off."""
        self.received = 0
        """For metrics: shards that others have handed to this node."""
        self._taken_over = 0

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._telling is not None:
            self._telling.cancel()

    @property
    def owned(self) -> int:
        """The number of shards that are owned here, those that are being handed off included."""
        return self._core.owned

    @property
    def phases(self) -> dict[int, Phase]:
        """Every shard with which this node has to do."""
        return self._core.phases()

    # -------------------------------------------------------------------------------------------------------- inputs

    def placed(self, owners: Sequence[str | None]) -> None:
        """The addresses of who should own each shard."""
        self._core.placed(self._loop.time(), owners)
        self._carry_out()

    def accepts(self, shard: int, tenure: int) -> bool:
        return self._core.accepts(shard, tenure)

    def acquired(self, shard: Shard) -> None:
        if shard.unbroken_since == shard.epoch:
            self._explain(shard.shard)
        self._core.acquired(self._loop.time(), shard.shard, shard.unbroken_since)
        self._carry_out()

    def _explain(self, shard: int) -> None:
        """It was acquired, and others may have owned it before."""
        self._taken_over += self._unexplained.pop(shard, None) is not None
        if shard in self._offered:
            self._offered.remove(shard)
            self.received += 1
        else:
            self._unexplained[shard] = self._loop.time()

    @property
    def taken_over(self) -> int:
        """For metrics: shards that were acquired without being handed over: nobody had them, or their owner was
        lost."""
        until_s = self._loop.time() - _EXPLAINED_S
        late = [shard for shard, since_s in self._unexplained.items() if since_s <= until_s]
        for shard in late:
            del self._unexplained[shard]
        self._taken_over += len(late)
        return self._taken_over

    def lost(self, shard: Shard) -> None:
        self._core.lost(self._loop.time(), shard.shard)
        self._carry_out()

    def told(self, shards: Iterable[tuple[int, int]]) -> None:
        """Another node owns these shards, each since that tenure."""
        for shard, tenure in shards:
            self._core.told(self._loop.time(), shard, tenure)
        self._carry_out()

    def offered(self, shard: int) -> None:
        """Its former owner has given the shard up for this node."""
        if self._unexplained.pop(shard, None) is None:
            self._offered.add(shard)
        else:
            self.received += 1
        self._core.offered(shard)
        self._carry_out()

    # ------------------------------------------------------------------------------------------------------- effects

    def _carry_out(self) -> None:
        if self._carrying_out:
            return
        self._carrying_out = True
        try:
            while effects := self._core.poll():
                for effect in effects:
                    match effect:
                        case Want(number):
                            self._leases.want(self._shard(number))
                        case Unwant(number):
                            self._leases.unwant(self._shard(number))
                        case AskNow():
                            self._leases.ask_now()
                        case Serve(number, tenure):
                            self._serve(number, tenure)
                            self._router.acquired(number, tenure)
                        case Drain(number):
                            self._shard(number).drain()
                            self._serve(number, None)
                        case Evict(number):
                            self._serve(number, None)
                            self._router.released(number)
                            self._evict(self._shard(number))
                        case Release(number):
                            self._begin_task(self._release(self._shard(number)), "actorkit.release")
                        case Offer(number, to):
                            self._send(to, ShardReleased(number))
        finally:
            self._carrying_out = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if (wake_s := self._core.wake_s) is not None:
            self._timer = self._loop.call_at(max(wake_s, self._loop.time() + _TIMER_MIN_S), self._tick)

    def _serve(self, shard: int, tenure: int | None) -> None:
        if self.served.get(shard) == tenure:
            return
        if tenure is None:
            del self.served[shard]
        else:
            self.served[shard] = tenure
        if self._telling is None:
            self._telling = self._loop.call_soon(self._tell)

    def _tell(self) -> None:
        self._telling = None
        self._serves(dict(self.served))

    def _tick(self) -> None:
        self._timer = None
        self._core.tick(self._loop.time())
        self._carry_out()

    async def _release(self, shard: Shard) -> None:
        await self._leases.release([shard])
        self.moved += 1
        self._core.released(self._loop.time(), shard.shard)
        self._carry_out()
