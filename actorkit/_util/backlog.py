"""The new work that waits for a slot on a busy node, and the rule for refusing it. This module does no I/O.

Work is refused only when waiting cannot help. A burst, a short stall and any fixed number of callers leave a backlog
that stops growing, and all of it is served in order. The node is *overloaded* once the oldest item has used up most of
its time, and the backlog behind it has kept growing. Items may then wait only briefly, until none has been refused for
two seconds. So those that are served have almost all their time left, and no backlog remains when the load ends.
A backlog that grows again soon afterwards gets less patience, because its senders may only have paused.

This is CoDel (Nichols and Jacobson, "Controlling Queue Delay", 2012) in the form for servers (Maurer, "Fail at scale",
2015), with limits that follow from each item's deadline.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Final, Generic, TypeVar

T = TypeVar("T")

DEADLINE_SETTING: Final = "PersistenceSettings.deadline_default_s"
"""The setting that a refusal names. Calls with a longer deadline wait longer."""
HOPELESS_SHARE: Final = 0.9
"""An item that has waited for this share of its time is refused, because it would hardly finish in the rest."""
PATIENT_SHARE: Final = 0.6
OVERLOADED_SHARE: Final = 0.04
_GROWN: Final = 1.2
SIMILAR: Final = 2.0
"""Overload shortens the wait only of items whose time is at most this multiple of the one that has shown it."""
CALM_S: Final = 2.0
_RELAPSE_S: Final = 10.0
_RELAPSE_SHARE: Final = 0.15
"""Replaces ``PATIENT_SHARE`` for ``_RELAPSE_S`` after an overload."""
_SLOT_COUNTED_MAX_S: Final = 0.25
"""A longer slot is a stall, and the rest of it is no sign of overload."""
_REFUSALS_MAX: Final = 256
"""The most refusals in one slot. Each takes some time too."""


@dataclass(slots=True)
class _Waiting(Generic[T]):
    item: T
    within_s: float
    """The whole time that the item's caller waits."""
    hopeless_at_s: float
    entered_s: float
    """The value of ``Backlog._busy_s`` when the item began to wait."""
    ahead: int
    """The length of the backlog at that time."""
    weight: int


class Backlog(Generic[T]):
    """One kind of new work, in the order of its arrival.

    An item counts as many times as its *weight*, in the backlog's length and against the quota. An item that is heavier
    than the rest of the quota still starts, and later slots pay for the excess.
    """

    def __init__(self, *, start: Callable[[T], bool], refuse: Callable[[T], None]) -> None:
        """Each item is passed to one of the two functions. ``start`` returns False if the item has ended meanwhile."""
        self._start = start
        self._refuse = refuse
        self._waiting: deque[_Waiting[T]] = deque()
        self._length = 0
        self._busy_s = 0.0
        """A clock that counts the slots' time, without stalls."""
        self._overloaded_within_s = 0.0
        """While the node is overloaded, the longest time for which an item's wait is shortened. Otherwise 0."""
        self._refused_s = 0.0
        self._patient_from_s = -inf
        self._is_refusing = False
        self._room = 0
        """The rest of the slot's quota, or minus the excess. It is not positive while any item waits."""

    def __len__(self) -> int:
        return self._length

    @property
    def is_overloaded(self) -> bool:
        return self._overloaded_within_s > 0

    @property
    def wait_s(self) -> float:
        """How long the oldest item has waited, without stalls. It is infinite while items are refused instead."""
        if self.is_overloaded:
            return inf
        if not self._waiting:
            return 0.0
        return self._busy_s - self._waiting[0].entered_s

    @property
    def lacks_quota(self) -> bool:
        """True if items wait because the quota is used up, and not because earlier ones are still to be refused."""
        return bool(self._waiting) and not self._is_refusing

    @property
    def is_one_burst(self) -> bool:
        """True if all waiting items have arrived in the present slot."""
        return bool(self._waiting) and self._waiting[0].entered_s == self._busy_s

    def take_room(self, weight: int = 1) -> bool:
        """Return True if a new item may start without waiting, and count it."""
        if self._room <= 0:
            return False
        self._room -= weight
        return True

    def add(self, item: T, *, since_s: float, within_s: float, weight: int = 1) -> None:
        """Make an item wait. Its caller waits for ``within_s`` seconds from the time ``since_s``."""
        hopeless_at_s = since_s + HOPELESS_SHARE * within_s
        self._waiting.append(_Waiting(item, within_s, hopeless_at_s, self._busy_s, self._length, weight))
        self._length += weight

    def start_oldest(self) -> bool:
        return self._start(self._take_oldest())

    def _take_oldest(self) -> T:
        oldest = self._waiting.popleft()
        self._length -= oldest.weight
        return oldest.item

    def take_all(self) -> list[T]:
        items = [each.item for each in self._waiting]
        self._waiting.clear()
        self._length = 0
        return items

    def begin_slot(self, now_s: float, *, lasted_s: float, quota: int) -> None:
        """Start up to ``quota`` items, and refuse those that are late. The last slot has lasted ``lasted_s``."""
        self._busy_s += min(lasted_s, _SLOT_COUNTED_MAX_S)
        if self.is_overloaded and now_s > self._refused_s + CALM_S:
            self._patient_from_s = self._refused_s + _RELAPSE_S
            self._overloaded_within_s = 0.0
        quota += min(self._room, 0)
        # An item that is started may add others, which must not overtake those that wait.
        self._room = 0
        refusals = 0
        while self._waiting and refusals < _REFUSALS_MAX:
            oldest = self._waiting[0]
            if self._is_late(oldest, now_s, quota):
                refusals += 1
                self._refused_s = now_s
                self._refuse(self._take_oldest())
            elif quota <= 0:
                break
            elif self.start_oldest():
                quota -= oldest.weight
        self._is_refusing = refusals == _REFUSALS_MAX
        if quota < 0 or not self._waiting:
            self._room = quota

    def _is_late(self, oldest: _Waiting[T], now_s: float, quota: int) -> bool:
        waited_s = self._busy_s - oldest.entered_s
        is_hopeless = now_s >= oldest.hopeless_at_s
        if self._length - self._waiting[-1].weight < quota:
            # All that wait can start in this slot.
            return is_hopeless
        has_grown = self._length > _GROWN * oldest.ahead
        share = PATIENT_SHARE
        if now_s < self._patient_from_s:
            share = _RELAPSE_SHARE
        if waited_s > share * oldest.within_s and (has_grown or is_hopeless):
            self._overloaded_within_s = max(self._overloaded_within_s, SIMILAR * oldest.within_s)
        is_shortened = oldest.within_s <= self._overloaded_within_s
        return is_hopeless or (is_shortened and waited_s > OVERLOADED_SHARE * oldest.within_s)
