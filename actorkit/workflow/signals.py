"""Signals and timers: which of them a run receives next. Pure.

They take effect in the order in which they happened, however late the run is executed. A signal counts from the time
when it was stored, a timer from the time when it was due, and the timer wins a tie.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final

import msgspec

from actorkit.workflow.body_loop import NEVER_US
from actorkit.workflow.execution import Execution
from actorkit.workflow.outcomes import CANCELLED, TIME, StepOutcome
from actorkit.workflow.records import PendingSignal
from actorkit.workflow.texts import storable
from actorkit.workflow.work import Step, Wait

__all__ = ["Signals", "waiting_for"]

_SHOWN_MAX: Final = 20
_EPOCH_UTC: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Signals:
    """The pending signals of one run in memory."""

    __slots__ = ("_consumed", "_pending", "_unmatched_at", "are_stale", "is_asking", "known_until_us")

    def __init__(self) -> None:
        self.are_stale = False
        """True if the history may have signals that nobody has asked it for."""
        self.is_asking = False
        self.known_until_us = 0
        """The time when the last answered request to the history began."""
        self._pending: list[PendingSignal] = []
        self._consumed: set[int] = set()
        self._unmatched_at = -1
        """``Execution.waits_changes`` when no pending signal had a wait."""

    @property
    def cancel(self) -> PendingSignal | None:
        """The pending cancellation."""
        return next((signal for signal in self._pending if not signal.name), None)

    def update(self, signals: Iterable[PendingSignal]) -> None:
        """Takes the signals that the history has as pending."""
        self._pending = [signal for signal in signals if signal.number not in self._consumed]
        self._unmatched_at = -1

    def consume(self, signal: PendingSignal) -> None:
        self._pending.remove(signal)
        self._consumed.add(signal.number)

    def next_outcome(self, execution: Execution, now_us: int, *, timers_only: bool) -> tuple[StepOutcome, int] | None:
        """The next signal or due timer as an outcome, with the number of the signal that it consumes, or 0."""
        signal, step = (None, None) if timers_only else self._first_awaited(execution)
        timer_us = execution.loop.next_timer_us
        if timer_us is not None and timer_us <= now_us and (signal is None or timer_us <= signal.at_us):
            if (self.are_stale or self.is_asking) and timer_us > self.known_until_us:
                return None
            # Only this timer fires: the function may cancel a later one that is overdue as well.
            return StepOutcome(TIME, 0, b"", now_us, msgspec.msgpack.encode(timer_us)), 0
        if signal is None:
            return None
        self.consume(signal)
        if step is None:
            return StepOutcome(CANCELLED, 1, b"", now_us), signal.number
        return StepOutcome(step.name, step.number, step.digest, now_us, signal.value), signal.number

    def _first_awaited(self, execution: Execution) -> tuple[PendingSignal | None, Step[Any] | None]:
        """The oldest signal that is a cancellation or has a wait, with the oldest such wait."""
        if self._unmatched_at == execution.waits_changes:
            return None, None
        for signal in self._pending:
            if not signal.name:
                if not execution.committed:
                    return signal, None
                continue
            matching = (execution.waits.get((signal.name, about)) for about in (signal.about, b""))
            oldest = [next(iter(waits.items())) for waits in matching if waits]
            if oldest:
                return signal, min(oldest, key=lambda wait: wait[1])[0]
        self._unmatched_at = execution.waits_changes
        return None, None


def waiting_for(execution: Execution, children: Iterable[str]) -> tuple[str, ...]:
    """Describes the signals, the runs and the next timer that an execution waits for."""
    shown: list[str] = []
    for same in islice(execution.waits.values(), _SHOWN_MAX + 1):
        wait = next(iter(same)).work
        assert isinstance(wait, Wait)
        shown.append(storable(f"signal {wait.signal} about {wait.shown}" if wait.about else f"signal {wait.signal}"))
    shown += (f"run {child}" for child in islice(children, _SHOWN_MAX + 1))
    if len(shown) > _SHOWN_MAX:
        shown[_SHOWN_MAX:] = ["and more"]
    timer_us = execution.loop.next_timer_us
    if timer_us is not None and timer_us < NEVER_US:
        shown.append(f"timer at {_EPOCH_UTC + timedelta(microseconds=timer_us):%Y-%m-%dT%H:%M:%SZ}")
    elif timer_us is not None and not shown:
        shown.append("a timer that never fires")
    return tuple(shown)
