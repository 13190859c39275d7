"""Calls a sink's handlers: several entities at once, and each entity's events in order. Uses no database."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from heapq import heappop, heappush
from typing import Final

from actorkit._util.slices import TimeSlice
from actorkit._util.tasks import Tasks
from actorkit.journal.protocols import Recorded

ROUND_S: Final = 1.0
"""The longest time for which a sink delivers before it stores its progress."""
_SHORT_ROUND_S: Final = 0.25
"""The same while slots are free, which the events of other entities could use."""


class Calls:
    """Delivers in rounds. A call that outlasts its round goes on beside the next ones.

    The earliest event that can begin is always next. So at most ``at_once`` entities fall behind others of their shard.
    """

    def __init__(self, deliver: Callable[[Recorded], Awaitable[bool]], at_once: int, tasks: Tasks) -> None:
        """``deliver`` returns False if the entity's later events must wait."""
        self._deliver = deliver
        self._at_once = at_once
        self._tasks = tasks
        self._workers: list[asyncio.Task[None]] = []
        self._queues: dict[str, deque[tuple[int, Recorded]]] = defaultdict(deque)
        """The events of this round by entity, each with its rank in its shard."""
        self._ready: list[tuple[int, str]] = []
        """A heap of the entities that have a queue and no call."""
        self._running: dict[str, tuple[int, asyncio.Task[None] | None]] = {}

    def running_in(self, shard: int) -> list[asyncio.Task[None]]:
        return [task for number, task in self._running.values() if number == shard and task is not None]

    async def round(self, by_shard: Iterable[Sequence[Recorded]]) -> bool:
        """Delivers some of these events. Returns True if the time ran out."""
        for records in by_shard:
            for rank, record in enumerate(records):
                self._queues[record.stream].append((rank, record))
        for stream in self._queues:
            if stream not in self._running:
                self._offer(stream)
        self._workers = [each for each in self._workers if not each.done()]
        time_slice = TimeSlice()
        for _ in range(min(self._at_once - len(self._workers), len(self._ready))):
            self._workers.append(self._tasks.begin(self._work(time_slice)))
        if not self._workers:
            return False
        try:
            _, busy = await asyncio.wait(self._workers, timeout=_SHORT_ROUND_S)
            if self._ready:
                _, busy = await asyncio.wait(self._workers, timeout=ROUND_S - _SHORT_ROUND_S)
        finally:
            self._queues.clear()
            self._ready.clear()
        return bool(busy)

    def _offer(self, stream: str) -> None:
        queue = self._queues.get(stream)
        if queue:
            heappush(self._ready, (queue[0][0], stream))

    async def _work(self, time_slice: TimeSlice) -> None:
        task = asyncio.current_task()
        while self._ready:
            _, stream = heappop(self._ready)
            _, record = self._queues[stream].popleft()
            self._running[stream] = record.shard, task
            try:
                goes_on = await self._deliver(record)
            finally:
                del self._running[stream]
            if goes_on:
                self._offer(stream)
            await time_slice.next_item()
