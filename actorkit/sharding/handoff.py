"""Decides when this node gives up the shards that the placement assigns to other nodes.

Such a shard is first *drained*: its entities get no more calls, and the calls that they have accepted are committed and
answered. That takes one commit, and is awaited for at most ``handoff_drain_s``. Then the node gives the shard up in the
store and notifies the next owner, which acquires it at once. At most ``handoffs_max`` shards move at a time, so that a
node that joins or leaves does not interrupt the whole cluster.

Fewer move while calls are slow. A hand-off then lasts longer, and a busy cluster has little room for the calls that
have waited. Most transactions would also need one of the moving shards, and hold their other entities meanwhile.
Each move is then followed by a pause, because the next owner must activate the shard's entities and take over its
views. The pauses end after ``handoff_warm_up_s``. A leaving node shares that time with the warm-up, so that its stop
has the same limit with pauses as without. No pause takes more than its share of that time. Otherwise most shards of a
busy cluster would be left until the end, and then move in one rush.

Each ``poll`` compares the current ownership with the current placement. So the placement may change, and a shard may be
lost, at any step. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from math import ceil, inf
from typing import Final, NamedTuple

from actorkit.sharding.settings import ShardingSettings
from actorkit.sharding.shard import Shard

_GENTLE_SHARE: Final = 0.02
"""The share of all shards that a node moves at a time while calls are slow."""
_PAUSE_MIN_S: Final = 0.001
"""Moves that leave no time for a pause still get one. It keeps the moves few, and a leave from running out of time."""
_PREPARE_AGAIN_S: Final = 1.0
"""A shard may get another next owner while it waits for its turn."""


class _Move(NamedTuple):
    begun_s: float
    ended_s: float
    pause_max_s: float


class Handoffs:
    """The hand-offs in progress on one node.

    ``quiet(shard)`` returns whether the shard's entities have no uncommitted work. ``may_go(shard)`` is polled before a
    shard is drained, and delays the hand-off until it returns true. While shards move, ``prepare(shard)`` is regularly
    called for those that must wait their turn. ``pause_s`` takes the time that a move has lasted. At a pause,
    ``call_off(shard)`` is called for the shards that ``may_go`` has delayed.
    """

    def __init__(
        self,
        shards: Sequence[Shard],
        *,
        settings: ShardingSettings,
        quiet: Callable[[Shard], bool],
        may_go: Callable[[Shard], bool] = lambda _: True,
        prepare: Callable[[Shard], object] = lambda _: None,
        is_strained: Callable[[], bool] = lambda: False,
        pause_s: Callable[[float], float] = lambda moved_s: 0.0,
        call_off: Callable[[Shard], None] = lambda _: None,
        is_leaving: Callable[[], bool] = lambda: False,
    ) -> None:
        self._pause_s = pause_s
        self._is_leaving = is_leaving
        self._begun_s: dict[Shard, float] = {}
        """When each of the ``moving`` shards began to drain."""
        self._call_off = call_off
        self._asked: dict[Shard, None] = {}
        """The shards that ``may_go`` has delayed since the last pause."""
        self._pauses: list[_Move] = []
        """The moves that have ended, and that still count against the limit."""
        self._pauses_until_s = inf
        """Infinite until the first shard moves, or this node leaves."""
        self._may_go = may_go
        self._prepare = prepare
        self._prepare_at_s = -inf
        self._is_strained = is_strained
        self._gentle_until_s = inf
        """Infinite until shards have to wait their turn."""
        self.is_delayed = False
        """True if ``may_go`` or a pause delayed a hand-off during the last ``poll``."""
        self._shards = shards
        self._settings = settings
        self._quiet = quiet
        self.moving: dict[Shard, float] = {}
        """The shards that are being handed off, each with a deadline.

        The deadline first limits the draining, and then the wait for the next owner. While this dict has entries,
        ``poll`` must be called repeatedly. Otherwise it is needed only when the placement changes.
        """

    def poll(self, now: float) -> list[Shard]:
        """Start due hand-offs, up to ``handoffs_max``, and return the shards that are ready to be given up."""
        moving = self.moving
        if self._is_leaving():
            self._limit_pauses(now)
        limit = self._settings.handoffs_max
        if now < self._gentle_until_s and self._is_strained():
            limit = min(limit, ceil(_GENTLE_SHARE * len(self._shards)))
        self._end_moves(now, limit)
        self._pauses = [move for move in self._pauses if now < self._end_of_pause_s(move)]
        leaving = self._leaving()
        self.is_delayed = False
        for shard in leaving:
            if len(moving) + len(self._pauses) >= limit:
                self._wait_for_room(now, chain([shard], leaving))
                break
            if self._may_go(shard):
                shard.drain()
                moving[shard] = now + self._settings.handoff_drain_s
                self._begun_s[shard] = now
                self._asked.pop(shard, None)
                self._limit_pauses(now)
            else:
                self._asked[shard] = None
                self.is_delayed = True
        if not moving and not self.is_delayed:
            self._gentle_until_s = inf
            self._pauses_until_s = inf
            self._prepare_at_s = -inf
            self._pauses.clear()
            self._asked.clear()
        return [shard for shard, until_s in moving.items() if shard.draining and (until_s <= now or self._quiet(shard))]

    def _leaving(self) -> Iterator[Shard]:
        """The shards that must go, and whose moves have not begun."""
        return (shard for shard in self._shards if shard.epoch and shard.belongs_to and shard not in self.moving)

    def _end_moves(self, now: float, limit: int) -> None:
        """Begin a pause for each move that has ended. ``limit`` shards move at a time."""
        ended = [
            shard
            for shard, until_s in self.moving.items()
            if not shard.draining and (shard.owner is not None or shard.belongs_here or until_s <= now)
        ]
        if not ended:
            return
        for shard in ended:
            del self.moving[shard]
        rounds_left = ceil(len(list(self._leaving())) / limit)
        round_s = (self._pauses_until_s - now) / max(rounds_left, 1)
        for shard in ended:
            begun_s = self._begun_s.pop(shard, now)
            pause_max_s = max(round_s - (now - begun_s), _PAUSE_MIN_S)
            self._pauses.append(_Move(begun_s, now, pause_max_s))

    def _wait_for_room(self, now: float, waiting: Iterable[Shard]) -> None:
        # A leaving node needs the other half for the remaining shards. Its time starts again after a delay.
        gentle_until_s = now + self._settings.drain_timeout_s / 2
        if self._gentle_until_s == inf:
            self._gentle_until_s = gentle_until_s
        if now >= self._prepare_at_s:
            self._prepare_at_s = now + _PREPARE_AGAIN_S
            for shard in waiting:
                self._prepare(shard)
        if self._pauses:
            self._gentle_until_s = gentle_until_s
            self.is_delayed = True
            for shard in self._asked:
                self._call_off(shard)
            self._asked.clear()

    def _end_of_pause_s(self, move: _Move) -> float:
        pause_s = min(self._pause_s(move.ended_s - move.begun_s), move.pause_max_s)
        return min(move.ended_s + pause_s, self._pauses_until_s)

    def _limit_pauses(self, now: float) -> None:
        self._pauses_until_s = min(self._pauses_until_s, now + self._settings.handoff_warm_up_s)

    def given_up(self, now: float, shards: Iterable[Shard]) -> None:
        """Start waiting for the next owners of shards that this node has given up.

        Call it even if the store did not confirm the release.
        """
        self.moving.update(dict.fromkeys(shards, now + self._settings.handoff_confirm_s))
