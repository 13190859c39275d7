"""Reads from the journal the committed values that no entity will publish to this node.

**After a change of owner.** An entity publishes its value after the commit, and the value reaches other nodes later
still. So a crashed owner may have committed events whose values no other node has seen, and an entity that gets no
further call would stay stale forever. To close this gap, each document records the position in its shard's log up to
which it is complete. Acquiring the shard fences the former owner, and gives the new owner the final position of the old
tenure. The new owner reads the log between the two positions, and replays the entities whose last event its views do
not show. If it knows no position, it replays every entity of the shard that is not deleted. Commands run meanwhile, and
their values are replicated at once. A replayed value cannot overwrite a newer one, because the higher version wins.

**For a view that the owner lacks.** The same steps bring such a view up to the end of another node's shard.

**After an append in doubt.** An entity that does not know whether its last append was committed reads the journal, and
publishes the result. If that read fails, the entity is passivated, and this module replays it instead.

Entities with short histories share one read, as they do in an activation. The others are replayed one by one, and those
whose events are in the archive come last. Each is retried until it succeeds, and only then has its shard caught up.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

import structlog

from actorkit._util.backoff import backoff_s
from actorkit.errors import JournalError, JournalFailed
from actorkit.ids import shard_of
from actorkit.journal.archive.log import NeedsArchive
from actorkit.readmodel.journal_reader import JournalReader

__all__ = ["CatchingUp", "Goal", "start_task"]

_log = structlog.get_logger("actorkit.readmodel")
_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 2.0
_POLL_S: Final = 0.02
_PROGRESS_S: Final = 5.0
_FROM_ARCHIVE_AT_ONCE: Final = 8
_WHOLE_LOG_MAX: Final = 1_000
"""A longer log is not read from its beginning. Its entities are listed instead."""
_NEWEST: Final = sys.maxsize

_Way = Literal["in a group", "alone", "from the archive"]


@dataclass(eq=False)
class Goal:
    """A request to bring some views of one shard up to the log position ``head``."""

    head: int
    begin: Callable[[], Mapping[str, int | None] | None]
    """Returns the key prefix of each view, with the position up to which it is complete. ``None`` means: wait."""
    reached: Callable[[], None]
    is_listed: bool = False
    """True once all entities that must be replayed are known."""


@dataclass(eq=False)
class _Unread:
    """A request to replay one entity. If it is replaced during the replay, the entity is replayed again."""

    shard: int
    sequence: int
    """The replay is needless once the views show this version."""
    way: _Way


class CatchingUp:
    """Brings the views up to date from one partition of the journal, in a background task."""

    def __init__(
        self, reader: JournalReader, *, shards: int, alone_max: int, fatal: Callable[[JournalFailed], None]
    ) -> None:
        """Create an instance with nothing to read yet. ``alone_max`` entities are replayed one by one at a time."""
        self._reader = reader
        self._shards = shards
        self._alone_max = alone_max
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self._goals: dict[int, Goal] = {}
        self._unread: dict[str, _Unread] = {}
        self._unread_counts: Counter[int] = Counter()
        self.entities_read = 0
        """The number of entities that were replayed since there was last nothing to read."""
        self.failure = ""
        """The reason why the last read failed; empty once everything has been read."""
        self._has_failed = False
        self._log_progress_s = 0.0
        self._task: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """Whether any shard or entity remains to be read."""
        return bool(self._goals or self._unread)

    @property
    def has_requests(self) -> bool:
        """Whether an entity remains to be replayed that belongs to no shard that is being read."""
        return not self._unread_counts.keys() <= self._goals.keys()

    @property
    def retried(self) -> int:
        """The number of entities whose reads are being retried; 0 unless a read has failed."""
        return len(self._unread) if self.failure else 0

    def is_reading(self, shard: int) -> bool:
        """Return whether the shard, or one of its entities, remains to be read."""
        return shard in self._goals or shard in self._unread_counts

    def read_shard(self, shard: int, goal: Goal) -> None:
        """Start reading a shard. An earlier goal of the shard is abandoned."""
        self._goals[shard] = goal
        self._begin()

    def read_entity(self, stream: str, *, in_group: bool = False) -> None:
        """Schedule an entity to be replayed from the journal as soon as possible."""
        self._request(stream, _NEWEST, "in a group" if in_group else "alone")
        self._begin()

    def forget(self, shard: int | None = None) -> None:
        """Abandon one shard, or all, because the journal may have lost events that have already been read.

        The reads of the other shards begin again.
        """
        if self._task is not None:
            self._task.cancel()
        self._task = None
        if shard is None:
            self.failure = ""
            self._goals.clear()
            self._unread.clear()
            self._unread_counts.clear()
        else:
            self.abandon(shard)
            self._begin()

    def abandon(self, shard: int) -> None:
        """Read no more of a shard. Reads that are in flight may still publish their values."""
        self._goals.pop(shard, None)
        if self._unread_counts.pop(shard, 0):
            self._unread = {stream: each for stream, each in self._unread.items() if each.shard != shard}

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def _begin(self) -> None:
        if self._task is None:
            self._task = start_task(self._read_all(), "catching-up", self._fatal)

    async def _read_all(self) -> None:
        failures, task = 0, asyncio.current_task()
        self._log_progress_s = self._loop.time() + _PROGRESS_S
        try:
            while self.busy:
                self._has_failed = False
                is_waiting = await self._list_entities()
                await self._try(self._read_groups())
                await self._read_each("alone", self._alone_max)
                await self._read_each("from the archive", _FROM_ARCHIVE_AT_ONCE)
                if self._has_failed:
                    failures += 1
                    _log.warning("readmodel.not_read", why=self.failure)
                    await asyncio.sleep(backoff_s(failures, _RETRY_FIRST_S, _RETRY_MAX_S))
                else:
                    failures = 0
                    await asyncio.sleep(_POLL_S if is_waiting else 0)
            self.failure = ""
            self.entities_read = 0
        finally:
            # Clear the task here and not in a done callback. A request made in between would never be read.
            if self._task is task:
                self._task = None

    async def _try(self, reading: Awaitable[object]) -> bool:
        """Await a journal read and return whether it succeeded. Record a temporary failure instead of raising it."""
        try:
            await reading
        except JournalFailed:
            raise
        except JournalError as error:
            self.failure, self._has_failed = str(error), True
            return False
        return True

    # ----------------------------------------------------------------------------------------------- which entities

    async def _list_entities(self) -> bool:
        """Find the entities to replay for each goal. Return whether a goal is still waiting."""
        goals: dict[int, Goal] = {}
        ranges: dict[int, tuple[int, int]] = {}
        unknown: dict[int, set[str]] = {}
        is_waiting = False
        for shard, goal in list(self._goals.items()):
            if goal.is_listed:
                continue
            positions = goal.begin() if goal.head else {}
            if positions is None:
                is_waiting = True
                continue
            goals[shard] = goal
            for view, position in positions.items():
                if position is None or (position == 0 and goal.head > _WHOLE_LOG_MAX):
                    unknown.setdefault(shard, set()).add(view.partition("/")[0])
                elif position < ranges.get(shard, (goal.head,))[0]:
                    ranges[shard] = position, goal.head
        self._mark_listed(
            {shard: goal for shard, goal in goals.items() if shard not in ranges and shard not in unknown}
        )
        if ranges and not await self._try(self._list_missed(ranges, goals)):
            return is_waiting
        self._mark_listed({shard: goal for shard, goal in goals.items() if shard not in unknown})
        if unknown and await self._try(self._fill(unknown, goals)):
            self._mark_listed(goals)
        return is_waiting

    async def _list_missed(self, ranges: Mapping[int, tuple[int, int]], goals: Mapping[int, Goal]) -> None:
        for stream, sequence in (await self._reader.newest_in_logs(ranges)).items():
            shard = shard_of(stream, self._shards)
            if self._goals.get(shard) is goals[shard] and not self._reader.is_shown(stream, sequence):
                self._request(stream, sequence, "in a group")

    async def _fill(self, unknown: Mapping[int, set[str]], goals: Mapping[int, Goal]) -> None:
        """Replay each shard's entities of the types in ``unknown``. Only list those with long histories."""

        def is_wanted(type: str, shard: int) -> bool:
            return type in unknown.get(shard, ()) and self._goals.get(shard) is goals[shard]

        async def read(streams: Sequence[str]) -> None:
            left = await self._reader.read_together(streams)
            self._count(len(streams) - len(left))
            for stream in left:
                if is_wanted(stream.partition("/")[0], shard_of(stream, self._shards)):
                    self._request(stream, _NEWEST, "alone")

        listed = 0
        for type in sorted({type for types in unknown.values() for type in types}):
            listed += await self._reader.scan(type, is_wanted, read)
        if listed:
            _log.info("readmodel.read", shards=len(unknown), entities=listed)

    def _mark_listed(self, goals: Mapping[int, Goal]) -> None:
        for shard, goal in goals.items():
            goal.is_listed = True
            self._finish(shard)

    def _finish(self, shard: int) -> None:
        goal = self._goals.get(shard)
        if goal is not None and goal.is_listed and shard not in self._unread_counts:
            del self._goals[shard]
            goal.reached()

    # ------------------------------------------------------------------------------------------------- replaying

    def _request(self, stream: str, sequence: int, way: _Way) -> None:
        shard, known = shard_of(stream, self._shards), self._unread.get(stream)
        if known is None:
            self._unread_counts[shard] += 1
        else:
            sequence = max(sequence, known.sequence)
        self._unread[stream] = _Unread(shard, sequence, way)

    def _was_read(self, stream: str, request: _Unread) -> None:
        self._count(1)
        if self._unread.get(stream) is request:
            del self._unread[stream]
            self._unread_counts[request.shard] -= 1
            if not self._unread_counts[request.shard]:
                del self._unread_counts[request.shard]
                self._finish(request.shard)

    def _count(self, entities: int) -> None:
        self.entities_read += entities
        if self._loop.time() >= self._log_progress_s:
            self._log_progress_s = self._loop.time() + _PROGRESS_S
            _log.info("readmodel.reading", entities=self.entities_read, shards_left=len(self._goals))

    async def _read_groups(self) -> None:
        requests = {stream: each for stream, each in self._unread.items() if each.way == "in a group"}
        left = set(await self._reader.read_together(list(requests)))
        for stream, request in requests.items():
            if stream in left:
                request.way = "alone"
            else:
                self._was_read(stream, request)

    async def _read_each(self, way: _Way, at_once: int) -> None:
        """Try once to replay each entity that must be read in this ``way``. Stop after ``at_once`` failures."""
        requests = [(stream, each) for stream, each in self._unread.items() if each.way == way]
        untried = iter(requests)
        await asyncio.gather(*(self._read_until_failure(untried) for _ in range(min(at_once, len(requests)))))

    async def _read_until_failure(self, untried: Iterator[tuple[str, _Unread]]) -> None:
        for stream, request in untried:
            if self._unread.get(stream) is request and not await self._try(self._read_alone(stream, request)):
                if stream in self._unread:
                    # The other entities get their turn first.
                    self._unread[stream] = self._unread.pop(stream)
                return

    async def _read_alone(self, stream: str, request: _Unread) -> None:
        try:
            await self._reader.read_alone(stream, request.sequence, from_archive=request.way == "from the archive")
        except NeedsArchive:
            request.way = "from the archive"
        else:
            self._was_read(stream, request)


def start_task(
    work: Coroutine[Any, Any, None], name: str, fatal: Callable[[JournalFailed], None]
) -> asyncio.Task[None]:
    """Start a background task of the read model.

    If the task crashes, ``fatal`` is called, because the views would otherwise go stale unnoticed.
    """

    def ended(task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, JournalFailed):
            fatal(error)
        elif error is not None:
            _log.critical("readmodel.crashed", task=task.get_name(), exc_info=error)
            fatal(JournalFailed(f"{task.get_name()} crashed: {error!r}"))

    task = asyncio.get_running_loop().create_task(work, name=f"actorkit.readmodel.{name}")
    task.add_done_callback(ended)
    return task
