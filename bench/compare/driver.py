"""Plays a schedule over a link, and remembers which requests the program acknowledged."""

import time
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from bench.compare.links import Reply, Request
from bench.compare.schedule import DONE, ENTITIES, ClosedLoop, OpenLoop

TICK_S = 0.0005
"""Requests that are due within one tick are sent together, so that high rates cost the driver little CPU."""
IDLE_S = 0.05


class Link(Protocol):
    def exchange(self, requests: list[Request], wait_s: float) -> list[Reply]: ...

    def close(self) -> None: ...


class Driver:
    """Requests go to the entities in turn. With ``new_keys``, for workflows, each request has a key of its own."""

    def __init__(self, link: Link, *, new_keys: bool, clock: Callable[[], float] = time.perf_counter) -> None:
        self._link = link
        self._clock = clock
        self._keys = 1 << 62 if new_keys else ENTITIES
        self.next_id = 0
        self.acknowledged: Counter[int] = Counter()

    def play(self, schedule: OpenLoop | ClosedLoop, each_turn: Callable[[float], bool] = lambda now_s: True) -> None:
        """Runs until the schedule has finished, or until ``each_turn``, which gets the time, returns false."""
        first, keys, begin_s = self.next_id, self._keys, self._clock()
        while not schedule.finished(now_s := self._clock() - begin_s) and each_turn(now_s):
            requests = [(first + number, (first + number) % keys, 1) for number in schedule.take(now_s)]
            due_s = schedule.next_due_s()
            replies = self._link.exchange(requests, IDLE_S if due_s is None else max(TICK_S, due_s - now_s))
            # A reply to an earlier schedule has timed out there, but it is still an acknowledgement.
            schedule.record([(id - first, status) for id, status in replies if id >= first], self._clock() - begin_s)
            self.acknowledged.update([id % keys for id, status in replies if status == DONE])
        self.next_id += schedule.count

    def disconnect(self) -> None:
        """Gives up the requests in flight. The next request connects again."""
        self._link.close()

    def status_of(self, units: int, timeout_s: float) -> int | None:
        """Sends one command, and returns its status, or ``None`` after the timeout."""
        id, until_s = self.next_id, self._clock() + timeout_s
        self.next_id += 1
        requests = [(id, id % self._keys, units)]
        while self._clock() < until_s:
            if (status := dict(self._link.exchange(requests, IDLE_S)).get(id)) is not None:
                return status
            requests = []
        return None
