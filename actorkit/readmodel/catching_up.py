"""Catching up (a shell): what is committed, and what nobody will publish here, is read from the journal.

- Of a shard that this process has taken over that is what its log has beyond what is shown here: the former owner may
  have told nobody what it committed last. Where nobody can say how much is shown, all entities of the shard are read.
- An entity that does not know what became of its last append finds out by reading the journal, and publishes what it
  finds. Where that could not be read, the entity has left memory, and is read here.
- Entities that need the archive are read last, and until they can be. Their shard is not caught up before that.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

import structlog

from actorkit._util.backoff import backoff_s
from actorkit.errors import JournalError, JournalFailed
from actorkit.ids import shard_of
from actorkit.journal.protocols import Store
from actorkit.readmodel.journal_reader import JournalReader

__all__ = ["CatchingUp", "start_task"]

_log = structlog.get_logger("actorkit.readmodel")
_RETRY_FIRST_S: Final = 0.1
_RETRY_MAX_S: Final = 2.0
_LOOK_S: Final = 0.02
_ENTITIES_AT_ONCE: Final = 8


class _TakenOver(NamedTuple):
    epoch: int
    head: int
    at_s: float


class CatchingUp:
    """Everything that is still to be read: at most all shards and entities."""

    def __init__(
        self,
        store: Store,
        reader: JournalReader,
        *,
        position: Callable[[int], int | None],
        may_be_told: Callable[[int], bool],
        caught_up: Callable[[int, int, int], None],
        wait_max_s: float,
        fatal: Callable[[JournalFailed], None],
    ) -> None:
        """``position(shard)``: up to where others say that its log is shown here, if they do; ``may_be_told(shard)``:
        whether they may yet do so, which is waited for up to ``wait_max_s``. ``caught_up(shard, epoch, head)``: the log
        of a shard that was taken over is shown up to there."""
        self._store = store
        self._reader = reader
        self._position = position
        self._may_be_told = may_be_told
        self._caught_up = caught_up
        self._wait_max_s = wait_max_s
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self._shards: dict[int, _TakenOver] = {}
        self._streams: dict[str, object] = {}
        """The streams to read, each with a mark of its latest request, which an earlier read does not satisfy."""
        self._deferred: dict[int, dict[str, None]] = {}
        """The streams of each shard that need the archive, and are still to be read."""
        self.failure = ""
        """Why the last attempt to read something failed. Empty once everything has been read."""
        self._read_to: dict[int, int] = {}
        """The position up to which each shard's log was read."""
        self._has_failed = False
        self._task: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """True if anything is still to be read."""
        return bool(self._shards or self._streams or self._deferred)

    @property
    def in_doubt(self) -> bool:
        """True if an entity of this process has left memory and is still to be read."""
        return bool(self._streams)

    @property
    def retried(self) -> int:
        """The number of entities that are still to be read, if reading has failed."""
        return len(self._streams) + sum(map(len, self._deferred.copy().values())) if self.failure else 0

    @property
    def is_partial(self) -> bool:
        """True if reading has failed, and no other node has provided the values of a shard that is still to be read."""
        return bool(self.failure) and any(self._position(shard) is None for shard in self._shards)

    def taken_over(self, shard: int, epoch: int, head: int) -> None:
        """Notes that the shard is owned under this epoch, and that its newest record is at that position."""
        self._shards[shard] = _TakenOver(epoch, head, self._loop.time())
        self._begin()

    def read_entity(self, stream: str) -> None:
        """Has the entity read as soon as that can be done."""
        self._streams[stream] = object()
        self._begin()

    def defer(self, stream: str) -> None:
        """Takes an entity that was met while reading its shard, and that needs the archive."""
        self._deferred.setdefault(shard_of(stream, self._store.shards), {})[stream] = None

    def forget(self) -> None:
        """Abandons all reading, because the journal may have lost what has been read."""
        if self._task is not None:
            self._task.cancel()
        self._task, self.failure = None, ""
        self._shards, self._streams, self._deferred, self._read_to = {}, {}, {}, {}

    def _begin(self) -> None:
        if self._task is None:
            self._task = start_task(self._read_all(), "catching-up", self._fatal)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _read_all(self) -> None:
        failures, task = 0, self._task
        try:
            while self.busy:
                self._has_failed = False
                await self._read_shards()
                for stream, wish in list(self._streams.items()):
                    await self._try(self._read_entity(stream, wish))
                await self._read_deferred()
                if self._has_failed:
                    _log.warning("readmodel.not_read", why=self.failure)
                failures = failures + 1 if self._has_failed else 0
                if failures:
                    await asyncio.sleep(backoff_s(failures, _RETRY_FIRST_S, _RETRY_MAX_S))
            self.failure = ""
        except JournalFailed as error:
            self._fatal(error)
        finally:
            # At once, and not when its end is told: what is wanted in between would never be read.
            if self._task is task:
                self._task = None

    async def _try(self, reading: Awaitable[object]) -> bool:
        """Returns whether a read succeeds. One that fails holds up no other, and is tried again."""
        try:
            await reading
        except JournalFailed:
            raise
        except JournalError as error:
            self.failure, self._has_failed = str(error), True
            return False
        return True

    async def _read_deferred(self) -> None:
        """Tries each entity once, but gives up when a whole batch fails. Those that fail go to the end of the line."""
        for shard, streams in list(self._deferred.items()):
            untried = iter(list(streams))
            while batch := list(islice(untried, _ENTITIES_AT_ONCE)):
                are_read = await asyncio.gather(*(self._try(self._reader.read_stream(each)) for each in batch))
                for stream, is_read in zip(batch, are_read, strict=True):
                    del streams[stream]
                    if not is_read:
                        streams[stream] = None
                if not any(are_read):
                    self._deferred[shard] = self._deferred.pop(shard)
                    return
            if not streams:
                del self._deferred[shard]
                await self._read_shards()

    async def _read_shards(self) -> None:
        unknown: dict[int, _TakenOver] = {}
        waits = False
        for shard, taken in list(self._shards.items()):
            position = max(self._read_to.get(shard, -1), -1 if (told := self._position(shard)) is None else told)
            if position >= taken.head or taken.head == 0:
                self._done(shard, taken)
            elif position >= 0:
                await self._try(self._read_log(shard, taken, position))
            elif self._may_be_told(shard) and self._loop.time() < taken.at_s + self._wait_max_s:
                waits = True
            else:
                unknown[shard] = taken
        if unknown:
            await self._try(self._read_unknown(unknown))
        elif waits:
            await asyncio.sleep(_LOOK_S)

    async def _read_log(self, shard: int, taken: _TakenOver, after: int) -> None:
        await self._reader.read_log(shard, after=after)
        self._done(shard, taken)

    async def _read_unknown(self, unknown: Mapping[int, _TakenOver]) -> None:
        shards = self._store.shards
        read = await self._reader.read_streams(lambda stream: shard_of(stream, shards) in unknown)
        if read:
            _log.info("readmodel.read", shards=len(unknown), entities=read)
        for shard, taken in unknown.items():
            self._done(shard, taken)

    def _done(self, shard: int, taken: _TakenOver) -> None:
        self._read_to[shard] = max(taken.head, self._read_to.get(shard, 0))
        if self._shards.get(shard) is taken and shard not in self._deferred:
            del self._shards[shard]
            self._caught_up(shard, taken.epoch, taken.head)

    async def _read_entity(self, stream: str, wish: object) -> None:
        await self._reader.read_stream(stream)
        if self._streams[stream] is wish:
            del self._streams[stream]


def start_task(
    work: Coroutine[Any, Any, None], name: str, fatal: Callable[[JournalFailed], None]
) -> asyncio.Task[None]:
    """Starts a task without which the read model would grow old unnoticed: if it crashes, ``fatal`` is told."""

    def ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.critical("readmodel.crashed", task=task.get_name(), exc_info=error)
            fatal(JournalFailed(f"{task.get_name()} crashed: {error!r}"))

    task = asyncio.get_running_loop().create_task(work, name=f"actorkit.readmodel.{name}")
    task.add_done_callback(ended)
    return task
