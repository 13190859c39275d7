"""The driver's logic, without I/O: when requests are due, and what their replies say about latency.

A request's latency counts from the time at which it was due, however late it was sent. A stalled server therefore
shows in every request that was due during the stall (no coordinated omission).
"""

import math
from collections.abc import Iterable
from typing import Any

ENTITIES = 1_000
DONE, REJECTED, FAILED = range(3)
"""The statuses of a reply. A request whose connection broke has failed."""
PERCENTILES = {"p50_ms": 0.5, "p99_ms": 0.99, "p999_ms": 0.999, "max_ms": 1.0}


def percentile(ordered: list[float], fraction: float) -> float:
    """The smallest value that at least ``fraction`` of the values do not exceed (nearest rank)."""
    return ordered[max(0, math.ceil(round(fraction * len(ordered), 6)) - 1)]


class OpenLoop:
    """Requests at a fixed rate, whatever the replies do. Request ``n`` is due ``n / rate`` seconds after the start."""

    def __init__(self, rate: float, seconds: float, *, timeout_s: float, backlog_max: int) -> None:
        self.rate = rate
        self.timeout_s = timeout_s
        self.backlog_max = backlog_max
        self.count = max(1, round(rate * seconds))
        self.latencies_s: list[float] = []
        """By request; infinite unless the request has succeeded."""
        self.unanswered = 0
        self.errors = 0
        self.dropped = 0
        self.last_success = -1
        """The request whose success was recorded last."""
        self._lateness_s: list[float] = []

    def take(self, now_s: float) -> range:
        """The requests to send now. Those that would exceed the backlog are dropped, and count as failures."""
        first = len(self.latencies_s)
        due = min(self.count, math.floor(now_s * self.rate + 1e-9) + 1) - first
        if due <= 0:
            return range(0)
        self._lateness_s.append(now_s - first / self.rate)
        self.latencies_s += [math.inf] * due
        sent = min(due, self.backlog_max - self.unanswered)
        self.unanswered += sent
        self.dropped += due - sent
        return range(first, first + sent)

    def next_due_s(self) -> float | None:
        """When the next request is due; ``None`` after the last one."""
        return len(self.latencies_s) / self.rate if len(self.latencies_s) < self.count else None

    def record(self, replies: Iterable[tuple[int, int]], now_s: float) -> None:
        """Takes replies, each a request's number and status."""
        for number, status in replies:
            self.unanswered -= 1
            if status == DONE:
                self.latencies_s[number] = now_s - number / self.rate
                self.last_success = number
            else:
                self.errors += 1

    def end_at(self, end_s: float) -> None:
        """Cuts the schedule short."""
        self.count = min(self.count, max(len(self.latencies_s), math.ceil(end_s * self.rate)))

    def finished(self, now_s: float) -> bool:
        """Whether every request has been answered or has timed out."""
        return self.next_due_s() is None and (not self.unanswered or now_s > self.count / self.rate + self.timeout_s)

    def resumed_after_s(self, outage_s: float) -> float | None:
        """The time from ``outage_s`` to the first success of a request that was due after it."""
        first = math.floor(outage_s * self.rate) + 1
        replies = (number / self.rate + latency for number, latency in enumerate(self.latencies_s[first:], first))
        earliest_s = min(replies, default=math.inf)
        return None if math.isinf(earliest_s) else earliest_s - outage_s

    def summary(self) -> dict[str, Any]:
        """Counts and percentiles. Failures rank above all successes, and a percentile that falls on one is ``None``."""
        ordered = sorted(self.latencies_s)
        succeeded = sum(latency <= self.timeout_s for latency in ordered)
        values = {name: percentile(ordered, fraction) for name, fraction in PERCENTILES.items()}
        return {
            "rate": round(self.rate, 1),
            "requests": len(ordered),
            "errors": self.errors,
            "dropped": self.dropped,
            "timeouts": len(ordered) - succeeded - self.errors - self.dropped,
            **{name: round(value * 1e3, 3) if value <= self.timeout_s else None for name, value in values.items()},
            "driver_late_p99_ms": round(percentile(sorted(self._lateness_s), 0.99) * 1e3, 3),
        }


class ClosedLoop:
    """Keeps a fixed number of requests in flight, to find the rate that a server sustains."""

    def __init__(self, in_flight: int, seconds: float, *, timeout_s: float) -> None:
        self.in_flight = in_flight
        self.seconds = seconds
        self.timeout_s = timeout_s
        self.count = 0
        self.unanswered = 0
        self.succeeded = 0
        self._last_reply_s = 0.0

    def take(self, now_s: float) -> range:
        free = self.in_flight - self.unanswered if now_s < self.seconds else 0
        self.count += free
        self.unanswered += free
        return range(self.count - free, self.count)

    def next_due_s(self) -> None:
        """Only a reply makes a request due."""

    def record(self, replies: Iterable[tuple[int, int]], now_s: float) -> None:
        for _, status in replies:
            self.unanswered -= 1
            self.succeeded += status == DONE
            self._last_reply_s = now_s

    def finished(self, now_s: float) -> bool:
        return now_s >= self.seconds and (not self.unanswered or now_s > self.seconds + self.timeout_s)

    def per_second(self) -> float:
        return self.succeeded / self._last_reply_s if self.succeeded else 0.0


def missing(acknowledged: dict[int, int], stored: dict[int, int]) -> int:
    """The number of acknowledged requests that are not stored. A surplus under one key hides no loss under another."""
    return sum(max(0, count - stored.get(key, 0)) for key, count in acknowledged.items())
