"""Activation queue: which entities come into memory next, when more are asked for than can be recovered at once.

After a crash the next owner of a shard has nothing of it in memory, and everybody asks at once. In one line a fresh
call would wait behind 50,000 recoveries; and once the deadlines of those at its head pass, what is recovered is of no
use to anybody any more. So the shards alternate, however many wait in each. Of one shard the entities that were asked
for first and last come alternately: a fresh call waits for two rounds of the shards at most, as long as no fresher ones
come, and nobody is overtaken for ever. (Maurer, "Fail at scale", 2015, has the newest alone go first.) Those in the
middle that will not be served in the time that they have left, at the best rate of late, are told so at once.

Calls of one entity stay in their order; entities of which all calls have ended are passed over.

Pure: time comes in, nothing goes out.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict, deque
from itertools import accumulate
from typing import Any, Final

from actorkit.ids import PersistenceId
from actorkit.persistence.calls import Call
from actorkit.sharding.shard import Shard

__all__ = ["ActivationQueue"]

_INTERVALS: Final = 30
"""The number of intervals between ticks that are remembered."""
_HORIZON: Final = 2
"""The time ahead for which they say something, in multiples of the time that they have lasted."""


class _Line:
    """The entities of one shard, in the order in which they were asked for."""

    def __init__(self) -> None:
        self.order: deque[PersistenceId] = deque()
        self.calls: dict[PersistenceId, list[Call[Any]]] = {}
        self.count = 0
        """The number of calls."""
        self.newest_next = True

    @property
    def middle(self) -> int:
        """The place of the entity that would have to wait longest."""
        return (len(self.order) - 1) // 2


class ActivationQueue:
    """Entities that are not in memory yet, by shard, with the calls that wait for them."""

    def __init__(self, *, calls_max: int, entity_calls_max: int) -> None:
        """``calls_max``: calls of one shard that wait; ``entity_calls_max``: calls of one entity."""
        self._calls_max = calls_max
        self._entity_calls_max = entity_calls_max
        self._lines: OrderedDict[Shard, _Line] = OrderedDict()
        """The line of each shard; the one that is next stands first."""
        self._done = 0
        self._tick_at_s: float | None = None
        self._intervals: deque[tuple[float, int]] = deque(maxlen=_INTERVALS)
        """Between one tick and the next, while some had to wait: how long it lasted, and how many came into memory."""

    def __bool__(self) -> bool:
        return bool(self._lines)

    def add(self, shard: Shard, call: Call[Any]) -> list[Call[Any]]:
        """Queues a call for an entity that is not in memory. Returns the calls that are shed for lack of room.

        Where too many wait for the shard, that is the entity in the middle, which would have to wait longest.
        """
        line = self._lines.get(shard)
        if line is None:
            line = self._lines[shard] = _Line()
        calls = line.calls.get(call.pid)
        if calls is None:
            calls = line.calls[call.pid] = []
            line.order.append(call.pid)
        elif len(calls) >= self._entity_calls_max:
            return [call]
        calls.append(call)
        line.count += 1
        if line.count <= self._calls_max:
            return []
        if len(line.calls) == 1:
            # Nobody else could make way for it.
            calls.pop()
            line.count -= 1
            return [call]
        return self._take_out(shard, line, line.middle)

    def next(self) -> tuple[Shard, list[Call[Any]]] | None:
        """Takes out the calls of the entity that comes into memory next, from a shard whose entities take calls."""
        while (shard := next((each for each in self._lines if each.direct), None)) is not None:
            line = self._lines[shard]
            if calls := self._take_out(shard, line, -1 if line.newest_next else 0):
                if line.order:
                    self._lines.move_to_end(shard)
                line.newest_next = not line.newest_next
                self._done += 1
                return shard, calls
        return None

    def take(self, shard: Shard) -> list[Call[Any]]:
        """Takes out all calls of a shard."""
        line = self._lines.pop(shard, None)
        return [] if line is None else [call for calls in line.calls.values() for call in _living(calls)]

    def clear(self) -> None:
        self._lines.clear()

    def tick(self, now: float) -> list[Call[Any]]:
        """Called now and then while some wait: measures the rate, and gives calls that will not be served in time."""
        if self._tick_at_s is not None and now > self._tick_at_s:
            self._intervals.append((now - self._tick_at_s, self._done))
        self._tick_at_s, self._done = now, 0
        if not self._lines:
            # An interval in which nobody waits says nothing of how many could have come.
            self._tick_at_s = None
            self._intervals.clear()
            return []
        rate = max((done / lasted_s for lasted_s, done in self._intervals), default=0.0)
        horizon_s = now + _HORIZON * sum(lasted_s for lasted_s, _ in self._intervals)
        # Where nothing has come at all, something else is the matter: that is no overload.
        return self._hopeless(now, rate, horizon_s) if rate else []

    def _hopeless(self, now: float, rate: float, horizon_s: float) -> list[Call[Any]]:
        """Drops the calls that wait in vain. An entity comes after all older or all newer ones, and as many of the
        others."""
        sizes = sorted(len(line.calls) for line in self._lines.values())
        sums = [0, *accumulate(sizes)]
        hopeless: list[Call[Any]] = []
        for shard, line in list(self._lines.items()):
            while line.order:
                pid, rounds = line.order[line.middle], 2 * line.middle
                smaller = bisect_right(sizes, rounds)
                before = sums[smaller] + rounds * (len(sizes) - smaller)
                until_s = max((call.deadline for call in _living(line.calls[pid])), default=now)
                if until_s > horizon_s or (until_s > now and before <= rate * (until_s - now)):
                    break
                hopeless += self._take_out(shard, line, line.middle)
        return hopeless

    def _take_out(self, shard: Shard, line: _Line, place: int) -> list[Call[Any]]:
        """Takes out the entity at that place, and returns those of its calls that have not ended."""
        calls = line.calls.pop(line.order[place])
        del line.order[place]
        line.count -= len(calls)
        if not line.order:
            del self._lines[shard]
        return _living(calls)


def _living(calls: list[Call[Any]]) -> list[Call[Any]]:
    return [call for call in calls if call.progress == "queued"]
