"""The one queue of new work on a busy node, and the rule for refusing it. This module does no I/O.

Work is served oldest first. Its age counts from the arrival of its request, on whichever node that was. So everything
that needs this node shares the wait, and no request waits in full twice.

Work is refused once it has waited for the *patience*, a share of its deadline. The patience shrinks while the node
refuses work, and grows back when it does not. So a backlog that is a little too long loses a few items, and a lasting
overload has a short queue. With a deadline of 5 s, the first refusal comes after 3 s, and later ones after 0.2 s.

A burst, a stall and a fixed number of callers leave a backlog that stops growing. It is served whole, if it can be.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from math import inf
from typing import Final, Generic, NamedTuple, TypeVar

T = TypeVar("T")

HOPELESS_SHARE: Final = 0.9
"""An item that has waited for this share of its time is refused even if it could start."""
PATIENT_SHARE: Final = 0.6
OVERLOADED_SHARE: Final = 0.04
SIMILAR: Final = 2.0
"""An overloaded entity, or queue of transactions, still takes calls whose time is this many times longer."""
CALM_S: Final = 2.0
"""Those queues stay overloaded for this long after a refusal."""
_GROWN: Final = 1.2
_FALL_PER_S: Final = 0.18
_RISE_PER_S: Final = 0.12
_REFUSING_S: Final = 0.5
"""The patience shrinks for this long after a refusal."""
_REFUSALS_MAX: Final = 256
"""The most refusals in one slot. Each takes some time too."""


class _Waiting(NamedTuple, Generic[T]):
    place_s: float
    number: int
    item: T
    channel: Hashable
    begun_s: float
    within_s: float
    extra_share: float
    weight: int
    ahead: int
    """The length of the backlog when the item arrived."""


class Backlog(Generic[T]):
    """An item counts as many times as its *weight*, in the length and against the quota. Later slots pay an excess."""

    def __init__(self, *, start: Callable[[T], bool], refuse: Callable[[T], bool]) -> None:
        """Each item is passed to one of the two functions, which returns False if it has done nothing of the kind."""
        self._start = start
        self._refuse = refuse
        self._heap: list[_Waiting[T]] = []
        self._length = 0
        self._number = 0
        self._last: dict[Hashable, _Waiting[T]] = {}
        """The newest item of each channel."""
        self._room = 0.0
        """The rest of the slot's quota, or minus the excess. It is not positive while any item waits."""
        self.patience = PATIENT_SHARE
        self._refused_s = -inf
        self._slot_s = -inf

    def __len__(self) -> int:
        return self._length

    def take_room(self, weight: int = 1) -> bool:
        """Return True if a new item may start without waiting, and count it."""
        if self._room <= 0:
            return False
        self._room -= weight
        return True

    def refund(self) -> None:
        """Take 1 off the excess, for an item that a heavy one has already been charged for."""
        if self._room <= -1:
            self._room += 1

    def add(
        self, item: T, channel: Hashable, *, begun_s: float, within_s: float, extra_share: float = 0, weight: int = 1
    ) -> None:
        """Make an item wait. It overtakes younger items, but none of its own ``channel``.

        Its caller waits for ``within_s`` from ``begun_s``. ``extra_share`` is added to the patience.
        """
        place_s = begun_s
        if channel in self._last:
            place_s = max(begun_s, self._last[channel].place_s)
        self._number += 1
        waiting = _Waiting(place_s, self._number, item, channel, begun_s, within_s, extra_share, weight, self._length)
        self._last[channel] = waiting
        self._length += weight
        heappush(self._heap, waiting)

    def _take_oldest(self) -> T:
        oldest = heappop(self._heap)
        self._length -= oldest.weight
        if self._last[oldest.channel] is oldest:
            del self._last[oldest.channel]
        return oldest.item

    def start_oldest(self) -> bool:
        return self._start(self._take_oldest())

    def take_all(self) -> list[T]:
        return [self._take_oldest() for _ in range(len(self._heap))]

    def begin_slot(self, now_s: float, quota: float) -> None:
        """Start up to ``quota`` items, and refuse those that are late."""
        self._adapt_patience(now_s)
        quota += min(self._room, 0)
        # An item that is started may add others, which must not overtake those that wait.
        self._room = 0
        refusals = 0
        while self._heap and refusals < _REFUSALS_MAX:
            oldest = self._heap[0]
            if self._is_late(oldest, now_s, quota):
                refusals += 1
                if self._refuse(self._take_oldest()):
                    self._refused_s = now_s
            elif quota <= 0:
                break
            elif self.start_oldest():
                quota -= oldest.weight
        if quota < 0 or not self._heap:
            self._room = quota

    def _adapt_patience(self, now_s: float) -> None:
        lasted_s = now_s - self._slot_s
        was_refusing = self._slot_s < self._refused_s + _REFUSING_S
        self._slot_s = now_s
        if was_refusing:
            self.patience = max(self.patience - _FALL_PER_S * lasted_s, OVERLOADED_SHARE)
        else:
            self.patience = min(self.patience + _RISE_PER_S * lasted_s, PATIENT_SHARE)

    def _is_late(self, oldest: _Waiting[T], now_s: float, quota: float) -> bool:
        share = min(self.patience + oldest.extra_share, HOPELESS_SHARE)
        is_passing = self.patience == PATIENT_SHARE and self._length <= _GROWN * oldest.ahead
        if is_passing or self._length - oldest.weight < quota:
            share = HOPELESS_SHARE
        return now_s - oldest.begun_s > share * oldest.within_s
