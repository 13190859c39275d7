"""``Job``: the state of one unfinished step in the ``StepDispatcher``, with the count of its attempts."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from actorkit.workflow.attempt.retries import Retry
from actorkit.workflow.attempt.scope import Attempt
from actorkit.workflow.attempt.work import FunctionCall, Step
from actorkit.workflow.events import Attempts
from actorkit.workflow.per_node.quarantine import Standing
from actorkit.workflow.per_node.services import Slots

_SAVE_PROGRESS_S: Final = 5.0


class Job:
    """The attempts of one step, from the time when the workflow function requests it until it has an outcome."""

    __slots__ = (
        "attempt",
        "avoid",
        "began_s",
        "current",
        "due_us",
        "error",
        "failed",
        "has_crashed_alone",
        "interrupted",
        "is_alone",
        "is_exhausted",
        "is_interrupted",
        "is_recorded",
        "is_replayed",
        "is_stopped",
        "limit",
        "progress",
        "reply",
        "saved_progress",
        "saved_s",
        "slots",
        "standing",
        "step",
        "task",
        "tickets",
        "timer",
        "turn",
        "verdict",
    )

    def __init__(self, step: Step[Any]) -> None:
        self.step = step
        self.limit = step.work.attempts if isinstance(step.work, FunctionCall) else None
        self.is_replayed = False
        """True if the step was already pending when the run was replayed or woken, so it may have started before."""
        self.failed = 0
        self.interrupted = 0
        """The number of attempts that were cut off.

        If the step has no limit on attempts, this counts only those that a crash or a stall may have cut off.
        """
        self.has_crashed_alone = False
        """True if a crash or a stall cut off the last attempt while the node ran no other quarantined step."""
        self.is_recorded = False
        """True if each attempt is stored before it starts. An attempt is then counted even if it kills the process."""
        self.standing: Standing | None = None
        """The step's state in the ``Quarantine``, while the step runs under suspicion of crashing its node."""
        self.attempt = 1
        self.began_s: float | None = None
        """The event loop's time when the newest attempt began, or ``None`` if it began before the run was loaded."""
        self.error = ""
        self.due_us = 0
        """The wall-clock time of the next attempt while the step waits for a stored delay, or else 0."""
        self.progress = self.saved_progress = b""
        self.saved_s = 0.0
        """The event loop's time when ``poll_progress`` last asked for a save."""
        self.tickets = 0
        """The number of tickets that the step has returned to its pool. It makes each attempt's ticket unique."""
        self.turn = 0
        """The position in the pool's queue that the next attempt keeps, or 0."""
        self.avoid = ""
        """The worker of the last attempt. The next one prefers another."""
        self.is_alone = False
        """True if the step must not share a slot process any more."""
        self.is_exhausted = False
        """True while the step holds its run, because it has used all its attempts."""
        self.verdict = b""
        """The encoded ``StepFailed`` of a step with a transaction, once it has no attempts left.

        An attempt may have committed unnoticed. So further attempts do not call the function, but either find that
        outcome or store this one. They have no limit.
        """
        self.is_stopped = False
        """True once the step may start no further attempt."""
        self.is_interrupted = False
        """True if the running attempt was cancelled because it outlasted the grace period of its shard."""
        self.slots: Slots | None = None
        """The concurrency limit (``functions_max`` or ``threads_max``) in which the step holds a slot, or ``None``."""
        self.task: asyncio.Task[None] | None = None
        self.current: Attempt | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.reply: tuple[object] | BaseException | None = None
        """The attempt's result, wrapped as ``(result,)``, or the error that the attempt raised."""

    @property
    def spent(self) -> int:
        """The number of attempts that count against ``limit``.

        The first interruption does not count, so that a single restart of the node cannot make a step fail.
        """
        return self.failed + (0 if self.limit is None else max(self.interrupted - 1, 0))

    @property
    def retry(self) -> Retry | None:
        return self.step.work.retry if isinstance(self.step.work, FunctionCall) else None

    @property
    def holds(self) -> bool:
        """True if the step holds its run instead of failing. An abandoned step does not, so a cancellation ends."""
        return isinstance(self.step.work, FunctionCall) and self.step.work.holds and not self.step.is_abandoned

    @property
    def failure(self) -> str:
        """Describes how the step has used all its attempts."""
        failures = f"has failed {self.failed} times, most recently with {self.error}"
        if self.interrupted <= 1:
            return f"{self.step.name} {failures}"
        crashes = f"{self.step.name} was interrupted {self.interrupted} times, for example by a crash of its process"
        return f"{crashes}, and {failures}" if self.failed else crashes

    def resume(self, record: Attempts | None, *, after_crash: bool, is_pooled: bool = False) -> None:
        """Restore the counts of failed and interrupted attempts for a step that may have begun before.

        ``after_crash`` means that the node that ran the step may have died. That interrupts no attempt on a worker.
        """
        is_local_function = not is_pooled and isinstance(self.step.work, FunctionCall)
        counts = is_local_function and (self.limit is not None or after_crash)
        if record is None:
            # A first attempt is not recorded, so it may have been under way.
            self.interrupted = int(counts)
        else:
            self.has_crashed_alone = counts and record.running
            self.failed, self.error = record.failed, record.error
            self.progress = self.saved_progress = record.progress
            self.tickets, self.turn, self.is_alone = record.tickets, record.turn, record.is_alone
            self.is_exhausted, self.due_us = record.is_exhausted, record.due_us
            self.interrupted = record.interrupted + self.has_crashed_alone
            if record.verdict and self.step.transaction is not None:
                self.verdict, self.limit = record.verdict, None
            self.attempt = self.spent + 1
        self.is_recorded = counts or self.interrupted > 0

    def record(self, *, running: bool) -> Attempts:
        """Return the record of the attempts so far, which the caller saves."""
        self.saved_progress = self.newest_progress
        rest = self.error, self.saved_progress, self.tickets, self.turn, self.is_alone, self.is_exhausted, self.due_us
        if running and self.standing and self.limit is None:
            return Attempts(self.step.key, self.failed, self.interrupted + self.standing, False, *rest, self.verdict)
        return Attempts(self.step.key, self.failed, self.interrupted, running, *rest, self.verdict)

    def is_used_up(self, interruptions_max: int) -> bool:
        """Return True if a step on a pool has had all its attempts, or has lost too many processes."""
        return self.interrupted >= interruptions_max if self.limit is None else self.spent >= self.limit

    @property
    def newest_progress(self) -> bytes:
        return self.progress if self.current is None else self.current.progress

    def poll_progress(self, now_s: float) -> bool:
        """Return True if new progress is due to be saved. A long attempt saves less often, to bound its history."""
        if self.began_s is None or self.newest_progress == self.saved_progress:
            return False
        if now_s - max(self.saved_s, self.began_s) < max(_SAVE_PROGRESS_S, (now_s - self.began_s) / 100):
            return False
        self.saved_s = now_s
        return True

    def cancel(self) -> bool:
        """Cancel the running attempt. Return False if there is none."""
        if self.current is not None:
            self.current.is_cancelled = True
        return self.task is not None and self.task.cancel()
