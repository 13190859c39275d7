"""What the runs of one node share."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any

from actorkit._util.clock import Clock
from actorkit._util.histogram import LONG_BOUNDS_S, Histogram
from actorkit.journal.protocols import Store
from actorkit.sharding.region import Region
from actorkit.workflow.dependencies import Dependencies
from actorkit.workflow.ends import Ends
from actorkit.workflow.settings import WorkflowSettings
from actorkit.workflow.threads import StepThreads
from actorkit.workflow.work import FunctionCall, Slot

__all__ = ["DriveServices", "Slots"]


class Slots:
    """Limits how many step functions run at once. A step that waits for a slot needs no task."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[Callable[[], bool]] = deque()

    def request(self, take: Callable[[], bool]) -> None:
        """Calls ``take`` when a slot is free, first come first served. It returns False if it needs none any more."""
        self._waiting.append(take)
        self._hand_out()

    def release(self) -> None:
        self._free += 1
        self._hand_out()

    def _hand_out(self) -> None:
        while self._free and self._waiting:
            if self._waiting.popleft()():
                self._free -= 1


@dataclass(slots=True, kw_only=True)
class DriveServices:
    """The services that all drives of a process share. The runner supplies them."""

    loop: asyncio.AbstractEventLoop
    region: Region
    store: Store
    ends: Ends
    clock: Clock
    settings: WorkflowSettings
    slots: dict[Slot, Slots]
    dependencies: Dependencies
    threads: StepThreads
    begin_function: Callable[[str, FunctionCall], Coroutine[Any, Any, Any]]
    """Begins a function marked with ``@step``, of that name; a test may look on."""
    begin_task: Callable[[Coroutine[Any, Any, None]], asyncio.Task[None]]
    take_up_again: Callable[[str, float, int], None]
    """Goes on with a run from its journal: its stream, the delay in seconds, and ``hears_after``."""
    set_idle: Callable[[str, bool], None]
    """Says whether a run in memory only waits for other runs. Such a run does not count against ``runs_max``."""
    left: Callable[[str], None]
    """Called with the stream of a run that is not in memory here any more."""
    step_seconds: Histogram = field(default_factory=lambda: Histogram(LONG_BOUNDS_S))
    """The duration of each attempt of a step function."""
