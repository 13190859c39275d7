"""One partition: opens its store at first use, names it in errors, and knows whether it answers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextvars import ContextVar, copy_context
from typing import Any, Final, TypeAlias, TypeVar

import structlog

from actorkit._util.tasks import Tasks
from actorkit.errors import AppendUncertain, ConfigurationError, JournalError, JournalFailed, JournalUnavailable
from actorkit.journal.notes import Note, first_key
from actorkit.journal.parts import Crossings, StoreParts, parts_of
from actorkit.journal.protocols import Store

_T = TypeVar("_T")
Work: TypeAlias = Callable[[StoreParts], Awaitable[_T]]

_log = structlog.get_logger("actorkit.journal")

_PROMPT_MIN_S: Final = 0.15
_PROMPT_MAX_S: Final = 2.0
_TICK_S: Final = 0.25
_SILENT_TICKS: Final = 8
"""A probe fails after this many ticks. A stalled event loop lengthens one tick, and so does not count as silence."""
_NOTES_AT_ONCE: Final = 1_000

MISSING: Final[ContextVar[dict[int, str] | None]] = ContextVar("actorkit.missing_partitions", default=None)
"""The partitions that the enclosing ``partial_reads`` has left out."""


def required(part: _T | None) -> _T:
    """Return an optional part of a partition's store."""
    if part is None:
        raise ConfigurationError("A partition's store lacks a part that it needs. Use PostgreSQL or memory stores.")
    return part


def crossings_of(parts: StoreParts) -> Crossings:
    return required(parts.crossings)


class Partition:
    """The store of one partition. ``open`` replaces ``store.open``, and ``place`` is its address, for messages."""

    def __init__(
        self, number: int, store: Store, place: str = "", open: Callable[[int | None], Awaitable[None]] | None = None
    ) -> None:
        self.number = number
        self.store = store
        self.place = place
        self.is_open = False
        self.problem = ""
        """Why the last probe could not read the partition, or "" if it could."""
        self.is_stalled = False
        """True if the partition cannot commit: it has a ``problem``, or lacks its required standby."""
        self.failed: JournalFailed | None = None
        """A failure after which the process must exit. Background work has no caller to pass it to."""
        self.on_stall: list[Callable[[Partition], None]] = []
        self._open = open
        self._shards: int | None = None
        self._is_closed = True
        self._opening: asyncio.Task[None] | None = None
        self._probing: asyncio.Task[None] | None = None
        self._overdue: asyncio.Task[Any] | None = None
        self._prompt_s = _PROMPT_MIN_S
        self._tasks = Tasks("actorkit.partition", self._crashed)

    def __str__(self) -> str:
        return f"Partition {self.number} ({self.place})" if self.place else f"Partition {self.number}"

    @property
    def parts(self) -> StoreParts:
        return parts_of(self.store)

    @property
    def why_stalled(self) -> str:
        return self.problem or f"{self} commits nothing. Check its server and its standby."

    async def open(self, shards: int | None) -> None:
        """Open the store. If it is unavailable and not home, leave that to a later call."""
        self._shards, self._is_closed = shards, False
        try:
            await self._open_store()
        except JournalUnavailable as error:
            if self.number == 0:
                raise
            self._report(str(self._named(error)))

    async def close(self) -> None:
        self.is_open, self._is_closed = False, True
        await self._tasks.close()
        self.problem, self.is_stalled, self.on_stall, self.failed = "", False, [], None
        await self.store.close()

    async def _open_store(self) -> None:
        await (self._open or self.store.open)(self._shards)
        self.is_open = True

    def begin(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Start a task that ``close`` cancels. Its caller may stop waiting for it."""
        context = copy_context()
        context.run(MISSING.set, None)
        return context.run(self._tasks.begin, work)

    def _crashed(self, _: str, error: BaseException) -> None:
        if not isinstance(error, JournalError | ConfigurationError):
            _log.error("partition.task_crashed", partition=self.number, exc_info=error)

    # ------------------------------------------------------------------------------------------------------------ calls

    async def call(self, work: Work[_T]) -> _T:
        """Run ``work`` on the partition, within the store's own time limits. In ``partial_reads`` it is ``watched``."""
        if (missing := MISSING.get()) is not None:
            if self.number in missing:
                raise JournalUnavailable(missing[self.number])
            return await self.watched(work)
        try:
            if not self.is_open:
                await self._open_late()
            return await work(self.parts)
        except JournalFailed as error:
            self.failed = error
            raise
        except (JournalUnavailable, AppendUncertain) as error:
            if type(error) not in (JournalUnavailable, AppendUncertain):
                raise
            raise self._named(error) from error

    async def _open_late(self) -> None:
        if self._is_closed:
            raise JournalUnavailable("The journal is not open. Call open() first.")
        if self._opening is None or self._opening.done():
            self._opening = self.begin(self._open_store())
        try:
            await asyncio.shield(self._opening)
        except ConfigurationError as error:
            # The other partitions are in use by now.
            raise JournalUnavailable(str(error)) from error

    def _named(self, error: JournalError) -> JournalError:
        name = f"Partition {self.number}"
        return type(error)(str(error) if str(error).startswith(name) else f"{name} is unavailable: {error}")

    async def replicated(self, read: Work[_T], *, current: bool = False) -> _T:
        """Read, and wait until no fail-over can undo what was read. ``current`` is as for ``Crossings.confirm``.

        PostgreSQL shows a commit that its standby lacks if the server was restarted, or the wait was cancelled.
        """
        return await self.call(self.confirmed(read, current=current))

    def confirmed(self, read: Work[_T], *, current: bool = False, only_if: Callable[[_T], object] = bool) -> Work[_T]:
        """Return the work of ``replicated``. A result for which ``only_if`` is false needs no confirmation."""

        async def work(parts: StoreParts) -> _T:
            generation = self.store.generation
            result = await read(parts)
            if (current or only_if(result)) and not parts.read_only:
                await crossings_of(parts).confirm(current=current)
                if generation != self.store.generation:
                    raise JournalUnavailable("A standby took over during a read. Retry.")
            return result

        return work

    async def promptly(self, work: Work[_T]) -> _T:
        """Run work for which other partitions wait. Give up soon, or at once while earlier work is overdue.

        The work goes on after that. The limit follows the recent durations, so a slow partition is not shut out.
        """
        if self._overdue is None or self._overdue.done():
            task = self.begin(self._timed(work))
            await asyncio.wait([task], timeout=self._prompt_s)
            if task.done():
                return task.result()
            self._overdue = task
        raise JournalUnavailable(f"{self} has not answered in time. Retry later.")

    async def _timed(self, work: Work[_T]) -> _T:
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        result = await self.call(work)
        self._prompt_s = min(max(_PROMPT_MIN_S, 3 * (loop.time() - begun_s), self._prompt_s / 2), _PROMPT_MAX_S)
        return result

    async def watched(self, read: Work[_T]) -> _T:
        """Run a read that may take long, for as long as the partition answers probes."""
        task = self.begin(self.call(read))
        try:
            while True:
                await asyncio.wait([task], timeout=_PROMPT_MIN_S if self.problem else _TICK_S)
                if task.done():
                    return task.result()
                self._start_probe()
                if self.problem:
                    raise JournalUnavailable(self.problem)
        finally:
            task.cancel()

    def note_reader(
        self, kind: int, shards: Sequence[int], *, replicated: bool = False
    ) -> Callable[[], Awaitable[list[Note]]]:
        """Return a function that reads the next page of one kind of notes in these shards. An empty page is the end."""
        after, has_more = first_key(kind), True

        def read(parts: StoreParts) -> Awaitable[list[Note]]:
            return crossings_of(parts).read_notes(shards, after=after, limit=_NOTES_AT_ONCE)

        async def next_page() -> list[Note]:
            nonlocal after, has_more
            page = await (self.replicated if replicated else self.call)(read) if has_more else []
            if has_more := len(page) == _NOTES_AT_ONCE:
                after = page[-1][:5]
            return page

        return next_page

    async def notes(self, kind: int, shards: Sequence[int]) -> AsyncIterator[list[Note]]:
        """Yield all notes of one kind in these shards, in pages."""
        read = self.note_reader(kind, shards)
        while page := await read():
            yield page

    # ----------------------------------------------------------------------------------------------------------- health

    async def ping(self) -> None:
        await self.call(lambda parts: crossings_of(parts).read_leases([]))

    async def probe(self) -> None:
        """Bring ``problem`` and ``is_stalled`` up to date."""
        await asyncio.shield(self._start_probe())

    def _start_probe(self) -> asyncio.Task[None]:
        if self._probing is None or self._probing.done():
            self._probing = self.begin(self._probe())
        return self._probing

    async def _probe(self) -> None:
        self._report(await self._failure_of(lambda parts: crossings_of(parts).read_leases([])))
        if not self.problem:
            is_read_only = self.parts.read_only
            self._stall(not is_read_only and bool(await self._failure_of(lambda parts: crossings_of(parts).confirm())))

    async def _failure_of(self, work: Work[object]) -> str:
        task = self.begin(self.call(work))
        for _ in range(_SILENT_TICKS):
            await asyncio.wait([task], timeout=_TICK_S)
            if task.done():
                return str(task.exception() or "")
        task.cancel()
        return f"{self} has not answered for {_SILENT_TICKS * _TICK_S:g} s. Check its server, or promote its standby."

    def _report(self, problem: str) -> None:
        if problem and not self.problem:
            _log.error("partition.unavailable", partition=self.number, why=problem)
        elif self.problem and not problem:
            _log.info("partition.available", partition=self.number)
        self.problem = problem
        if problem:
            self._stall(True)

    def _stall(self, is_stalled: bool) -> None:
        was_stalled, self.is_stalled = self.is_stalled, is_stalled
        for notify in self.on_stall if is_stalled and not was_stalled else ():
            notify(self)
