"""Limits the calls that a node has in flight, while they are slow because they are too many. It does no I/O.

Work can pile up although the loop's turns are short: at the journal, at other nodes, or in the many steps of
transactions. Every call then gets slower, until most of them time out. Fewer calls at a time finish as many.

The node measures in *rounds*. A round follows the calls that start within a short time, until half have their answer.
So a minority of calls that wait for one shard or one entity changes nothing.

Calls may also be slow for another reason, such as a distant database. Their number then stays level, and a limit would
only keep others waiting. So the first slow round sets a limit above the present number. The limit falls only after a
slow round in which it was reached, or in which an owner has refused calls. It rises after fast rounds. If a quarter as
many calls turn out to be hardly faster, the limit goes back up, and their time counts as normal for a while.

Nodes slow each other's calls. A node that is much stricter than the rest would give its whole share to them, and refuse
work that the cluster could do. So a node with few calls in flight accepts slower ones, as in Swift (Kumar et al.,
2020), because it is hardly their cause. A node whose limit keeps work waiting accepts slower calls too, until something
is refused. Its callers gain nothing from waiting in the backlog instead, and more calls at a time share more commits.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf, sqrt
from typing import Final

_TARGET_S: Final = 0.6
"""The time that half of the calls should stay below. Long transactions take many times as long, and must finish too."""
_FEW_CALLS: Final = 48
"""With fewer calls in flight, the target is longer: twice as long with a quarter as many."""
_PATIENCE: Final = 2.0
"""The target is longer by this factor while the limit keeps work waiting, and nothing is refused."""
_TARGET_MAX_S: Final = 2.0
_HEADROOM: Final = 1.25
_SLOTS_PER_CALL: Final = 10
_DEADLINE_S: Final = 5.0
"""The times here are meant for this deadline. A call with a longer one counts as faster by the same factor."""
_LIMIT_MIN: Final = 8
_SAMPLING_ERROR: Final = 32
"""On a node that is not busy, the count is an estimate from a few calls."""
_GROWTH_MAX: Final = 2.0
_ROUND_OPEN_S: Final = 0.1
_ROUND_CALLS_MIN: Final = 3
_FASTER: Final = 0.85
_ROUNDS_IN_VAIN: Final = 3
"""A lower limit may take this many rounds to show, because other nodes cause work here too."""
_HALF_LIFE_S: Final = 30.0
"""A time that counts as normal falls by half in this time, so that a wrong conclusion does not last."""
_STALLED_S: Final = 1.0
"""If no call is answered for this long, the calls wait for a long commit or an outage. Requests may need neither."""
_OUTAGE_S: Final = 6.0
"""After this long it is an outage, and calls with long deadlines must not keep those to other shards out."""


@dataclass(slots=True, eq=False)
class Round:
    """The calls that have started within a short time."""

    opened_s: float
    in_flight: int
    """The calls that were in flight when the round's latest call started."""
    started: int = 0
    took_s: list[float] = field(default_factory=list[float])

    def is_open(self, now_s: float) -> bool:
        return now_s < self.opened_s + _ROUND_OPEN_S or self.started < _ROUND_CALLS_MIN


class InFlight:
    """The calls that this node has begun for its application, and their limit."""

    def __init__(self, measured: Callable[[float], None] = lambda median_s: None) -> None:
        """``measured`` gets the median time of each round's calls."""
        self._measured = measured
        self.count = 0
        self.limit = inf
        self.is_overloaded = False
        """Set while the node refuses work."""
        self.other_work_s = 0.0
        """Set to ``Pace.other_work_s``. Every call is slow on a blocked loop, however few there are."""
        self._round: Round | None = None
        self._was_used_up = False
        self._has_refusals = False
        self._ended_s = 0.0
        self._fullest: tuple[int, float] | None = None
        """The calls in flight and their time, for the fullest of the slow rounds in a row."""
        self._rounds_in_vain = 0
        self._normal_s = 0.0

    @property
    def is_full(self) -> bool:
        return self.count >= self.limit

    def room(self, now_s: float) -> float:
        """Return how many more calls may start."""
        if self.is_full and now_s > self._ended_s + _OUTAGE_S:
            self.limit = inf
            self._fullest = None
        return max(self.limit - self.count, 0)

    def room_for_requests(self, now_s: float) -> float:
        if now_s > self._ended_s + _STALLED_S:
            return inf
        return self.room(now_s)

    def note_waiting(self) -> None:
        """Note that work waits because of the limit."""
        self._was_used_up = True

    def started(self, now_s: float, weight: int) -> Round | None:
        """Count a call that stands for ``weight`` calls. Pass the result to ``ended``."""
        self.count += weight
        if self._round is None:
            self._round = Round(now_s, self.count)
        if not self._round.is_open(now_s):
            return None
        self._round.started += 1
        self._round.in_flight = self.count
        return self._round

    def unanswered(self, weight: int, its_round: Round | None, *, was_refused: bool) -> None:
        """Stop counting a call whose time says nothing about the load.

        A refusal is quick however slow the other calls are. A call that has timed out may have waited for an outage.
        """
        self.count -= weight
        if was_refused:
            self._has_refusals = True
        if its_round is not None:
            its_round.started -= 1

    def ended(self, now_s: float, weight: int, its_round: Round | None, *, took_s: float, within_s: float) -> None:
        self.count -= weight
        self._ended_s = now_s
        current = self._round
        if current is None:
            return
        if its_round is current:
            current.took_s.append(took_s * min(_DEADLINE_S / max(within_s, _ROUND_OPEN_S), 1))
        half = current.started // 2
        if len(current.took_s) > half and not current.is_open(now_s):
            self._round = None
            median_s = sorted(current.took_s)[half]
            self._measured(median_s)
            self._adapt(current.in_flight, median_s, lasted_s=now_s - current.opened_s)
            self._was_used_up = False
            self._has_refusals = False

    def _adapt(self, in_flight: int, median_s: float, *, lasted_s: float) -> None:
        self._normal_s = min(self._normal_s * 0.5 ** (lasted_s / _HALF_LIFE_S), median_s)
        target_s = _TARGET_S * sqrt(max(_FEW_CALLS / max(in_flight, _LIMIT_MIN), 1))
        if self._was_used_up and not self.is_overloaded and not self._has_refusals:
            target_s *= _PATIENCE
        target_s = min(max(target_s, _HEADROOM * self._normal_s), _TARGET_MAX_S)
        if not self.is_overloaded:
            target_s = max(target_s, _SLOTS_PER_CALL * self.other_work_s)
        if median_s <= target_s:
            self._fullest = None
            self._rounds_in_vain = 0
            if self._was_used_up:
                self.limit *= min(sqrt(target_s / max(median_s, _ROUND_OPEN_S / 2)), _GROWTH_MAX)
            elif not self.is_overloaded and not self._has_refusals:
                self.limit = inf
        elif self._was_used_up or self._has_refusals:
            self._lower_limit(in_flight, median_s, target_s)
        elif self.limit == inf:
            self.limit = _HEADROOM * self.count + _SAMPLING_ERROR

    def _lower_limit(self, in_flight: int, median_s: float, target_s: float) -> None:
        if self._fullest is None or in_flight > self._fullest[0]:
            self._fullest = (in_flight, median_s)
        most, their_median_s = self._fullest
        if in_flight <= max(most / 4, _LIMIT_MIN) and median_s > _FASTER * their_median_s:
            self._rounds_in_vain += 1
        else:
            self._rounds_in_vain = 0
        if self._rounds_in_vain < _ROUNDS_IN_VAIN:
            self.limit = max(min(self.limit, max(in_flight, self.count)) * max(target_s / median_s, 0.5), _LIMIT_MIN)
            return
        self._rounds_in_vain = 0
        self._fullest = None
        self._normal_s = median_s
        self.limit = _HEADROOM * most
