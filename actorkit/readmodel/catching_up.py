"""Reads from the journal the committed values that no entity will publish to the read model.

**After a fail-over.** An entity publishes its value after the commit, and the value reaches other nodes later still. So
a crashed owner may have committed events whose values no other node has seen, and an entity that gets no further call
would stay stale forever. To close this gap, each document records the position in its shard's log up to which it is
complete. Acquiring the shard fences the former owner, and gives the new owner the final position of the old tenure. The
new owner replays the entities that have records between the two positions, and only then starts its own document. If it
knows no position, it waits briefly for a peer's copy of the document, and otherwise replays every entity of the shard.
Commands run meanwhile. A replayed value cannot overwrite a newer one, because the higher version wins.

**After an append in doubt.** An entity that does not know whether its last append was committed reads the journal, and
publishes the result. If that read fails, the entity is passivated, and this module replays it instead.

**Archived events.** Entities whose events are in the archive are replayed last, and retried until they succeed. Their
shard counts as caught up only after that.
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
_POLL_S: Final = 0.02
_ENTITIES_AT_ONCE: Final = 8


class _TakenOver(NamedTuple):
    epoch: int
    head: int
    at_s: float


class CatchingUp:
    """Brings the views up to date from one partition of the journal, in a background task.

    It replays the entities that may have committed a value without publishing it, as after a crash.
    """

    def __init__(
        self,
        store: Store,
        reader: JournalReader,
        *,
        position: Callable[[int], int | None],
        expects_document: Callable[[int], bool],
        caught_up: Callable[[int, int, int], None],
        wait_max_s: float,
        fatal: Callable[[JournalFailed], None],
    ) -> None:
        """Create an instance with nothing to read yet.

        ``position(shard)`` returns the log position up to which the views reflect the shard, or ``None`` if unknown.
        ``expects_document(shard)`` returns whether a peer may still supply that position. If so, reading waits for up
        to ``wait_max_s``. ``caught_up(shard, epoch, head)`` is called when an acquired shard has been read up to
        ``head``.
        """
        self._store = store
        self._reader = reader
        self._position = position
        self._expects_document = expects_document
        self._caught_up = caught_up
        self._wait_max_s = wait_max_s
        self._fatal = fatal
        self._loop = asyncio.get_running_loop()
        self._shards: dict[int, _TakenOver] = {}
        self._streams: dict[str, object] = {}
        """The entities to replay, each with a token that identifies the latest request to replay it.

        If the token changes during a replay, the entity is replayed again.
        """
        self._deferred: dict[int, dict[str, None]] = {}
        """The postponed entities of each shard. They are replayed last, because they need the archive."""
        self.failure = ""
        """The reason why the last read failed; empty once everything has been read."""
        self._read_to: dict[int, int] = {}
        """The position up to which each shard's log was read."""
        self._has_failed = False
        self._task: asyncio.Task[None] | None = None

    @property
    def busy(self) -> bool:
        """Whether any shard or entity remains to be read."""
        return bool(self._shards or self._streams or self._deferred)

    @property
    def in_doubt(self) -> bool:
        """Whether an entity still has to be replayed because its last append may or may not have been committed."""
        return bool(self._streams)

    @property
    def retried(self) -> int:
        """The number of entities whose reads are being retried; 0 unless a read has failed."""
        return len(self._streams) + sum(map(len, self._deferred.copy().values())) if self.failure else 0

    @property
    def is_partial(self) -> bool:
        """Whether the views may be missing a whole shard because a journal read has failed.

        That is so if an acquired shard is still unread, and no other node has supplied usable values for it.
        """
        return bool(self.failure) and any(self._position(shard) is None for shard in self._shards)

    def taken_over(self, shard: int, epoch: int, head: int) -> None:
        """Start bringing the views up to date with a shard that this node has acquired under ``epoch``.

        ``head`` is the last position of the shard's log at that time.
        """
        self._shards[shard] = _TakenOver(epoch, head, self._loop.time())
        self._begin()

    def read_entity(self, stream: str) -> None:
        """Schedule an entity to be replayed from the journal as soon as possible."""
        self._streams[stream] = object()
        self._begin()

    def defer(self, stream: str) -> None:
        """Postpone an entity that needs the archive until the rest of its shard has been read."""
        self._deferred.setdefault(shard_of(stream, self._store.shards), {})[stream] = None

    def forget(self) -> None:
        """Abandon all reading, because the journal may have lost events that have already been read."""
        if self._task is not None:
            self._task.cancel()
        self._task, self.failure = None, ""
        self._shards, self._streams, self._deferred, self._read_to = {}, {}, {}, {}

    def forget_shard(self, shard: int) -> None:
        """Do the work of ``forget`` for one shard. The reads of the other shards begin again."""
        if self._task is not None:
            self._task.cancel()
        self._task = None
        for known in (self._shards, self._deferred, self._read_to):
            known.pop(shard, None)
        self._begin()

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
                for stream, request in list(self._streams.items()):
                    await self._try(self._read_entity(stream, request))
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

    async def _read_deferred(self) -> None:
        """Try once to replay each entity that needs the archive.

        An entity that fails moves to the end of the queue. If a whole batch fails, the attempt stops.
        """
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
            position = max(self._read_to.get(shard, -1), -1 if (known := self._position(shard)) is None else known)
            if position >= taken.head or taken.head == 0:
                self._done(shard, taken)
            elif position >= 0:
                await self._try(self._read_log(shard, taken, position))
            elif self._expects_document(shard) and self._loop.time() < taken.at_s + self._wait_max_s:
                waits = True
            else:
                unknown[shard] = taken
        if unknown:
            await self._try(self._read_unknown(unknown))
        elif waits:
            await asyncio.sleep(_POLL_S)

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

    async def _read_entity(self, stream: str, request: object) -> None:
        await self._reader.read_stream(stream)
        if self._streams[stream] is request:
            del self._streams[stream]


def start_task(
    work: Coroutine[Any, Any, None], name: str, fatal: Callable[[JournalFailed], None]
) -> asyncio.Task[None]:
    """Start a background task of the read model.

    If the task crashes, ``fatal`` is called, because the views would otherwise go stale unnoticed.
    """

    def ended(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.critical("readmodel.crashed", task=task.get_name(), exc_info=error)
            fatal(JournalFailed(f"{task.get_name()} crashed: {error!r}"))

    task = asyncio.get_running_loop().create_task(work, name=f"actorkit.readmodel.{name}")
    task.add_done_callback(ended)
    return task
