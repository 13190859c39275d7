"""Job: one step of a run in memory, with the count of its attempts."""

from __future__ import annotations

import asyncio
from typing import Any

from actorkit.workflow.events import Attempts
from actorkit.workflow.quarantine import Standing
from actorkit.workflow.scope import Attempt
from actorkit.workflow.services import Slots
from actorkit.workflow.work import FunctionCall, Step

__all__ = ["Job"]


class Job:
    """One step, from the time when the function asks for it until it has an outcome."""

    __slots__ = (
        "attempt",
        "began_s",
        "current",
        "error",
        "failed",
        "has_crashed_alone",
        "interrupted",
        "is_interrupted",
        "is_recorded",
        "is_replayed",
        "is_stopped",
        "limit",
        "reply",
        "slots",
        "standing",
        "step",
        "task",
        "timer",
    )

    def __init__(self, step: Step[Any], *, is_replayed: bool) -> None:
        self.step = step
        self.limit = step.work.attempts if isinstance(step.work, FunctionCall) else None
        self.is_replayed = is_replayed
        """True if an earlier drive has asked for the step too."""
        self.failed = 0
        self.interrupted = 0
        """With a limit: attempts that were cut off. Without one: those that a crash or a stall may have cut off."""
        self.has_crashed_alone = False
        """True if the last attempt was cut off by a crash or a stall, while no other suspect ran beside it."""
        self.is_recorded = False
        """True if each attempt is stored before it starts, so that one that kills its process is counted."""
        self.standing: Standing | None = None
        """Set while the quarantine lets the job run."""
        self.attempt = 1
        self.began_s: float | None = None
        """The loop's time when the newest attempt began; ``None`` if this drive has not seen its beginning."""
        self.error = ""
        self.is_stopped = False
        """True once no attempt may start any more."""
        self.is_interrupted = False
        """True if the attempt under way has outlasted the grace period of its shard."""
        self.slots: Slots | None = None
        """Set while the job holds one of these slots."""
        self.task: asyncio.Task[None] | None = None
        self.current: Attempt | None = None
        self.timer: asyncio.TimerHandle | None = None
        self.reply: tuple[object] | BaseException | None = None
        """What the task has returned or raised."""

    @property
    def spent(self) -> int:
        """The attempts that count against the limit. One interruption is free: an ordinary restart fails no step."""
        return self.failed + (0 if self.limit is None else max(self.interrupted - 1, 0))

    def resume(self, record: Attempts | None, *, after_crash: bool) -> None:
        """Continues the count of a step that may have begun. ``after_crash``: the run may have lost its node since."""
        counts = self.limit is not None or (after_crash and isinstance(self.step.work, FunctionCall))
        if record is None:
            # A first attempt is not recorded, so it may have been under way.
            self.interrupted = int(counts)
        else:
            self.has_crashed_alone = counts and record.running
            self.failed, self.error = record.failed, record.error
            self.interrupted = record.interrupted + self.has_crashed_alone
            self.attempt = self.spent + 1
        self.is_recorded = counts or self.interrupted > 0

    def record(self, *, running: bool) -> Attempts:
        if running and self.standing and self.limit is None:
            return Attempts(self.step.key, self.failed, self.interrupted + self.standing, False, self.error)
        return Attempts(self.step.key, self.failed, self.interrupted, running, self.error)

    def cancel(self) -> bool:
        """Cancels the attempt under way. False: none is."""
        if self.current is not None:
            self.current.is_cancelled = True
        return self.task is not None and self.task.cancel()
