"""Group commit: all entities of a process append through one writer.

While one batch is being committed, the next one gathers, so that thousands of appends share one flush to disk (DeWitt
et al., "Implementation techniques for main memory database systems", 1984). A batch starts with all that was submitted
in the same turn of the loop. Where the journal stores what it was given in that order, a batch is followed by the next
one before its answer has come: otherwise the store would have nothing to do until the loop has looked at that.

A batch that gets no answer in time counts as uncertain, and its later answer is ignored. The next batch then goes
ahead: what an overdue batch may still store is kept in order by the store itself, since each append names its shard's
epoch and its stream's expected sequence. So a later append of the same stream succeeds if the overdue one was stored
and conflicts if it was not; whoever needs to know raises the epoch and reads.
"""

from __future__ import annotations

import asyncio
import sys
from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import partial
from itertools import accumulate, repeat
from typing import TypeAlias

import msgspec
import structlog

from actorkit._util.histogram import Histogram
from actorkit.errors import AppendUncertain, JournalError, JournalFailed, JournalUnavailable, Overloaded
from actorkit.journal.checks import append_bytes
from actorkit.journal.protocols import Append, AppendResult, Journal
from actorkit.journal.settings import WriterSettings

__all__ = ["GroupCommit", "Settled"]

Settled: TypeAlias = Callable[[AppendResult | JournalError], None]
"""Called once with what became of an append, or with the error that hit its whole batch."""

_HALVED_FROM = 128
"""The number of appends up to which a batch is not halved."""
_IN_FLIGHT_MAX = 2
_NEVER = sys.maxsize
_log = structlog.get_logger("actorkit.journal")


class _Batch(msgspec.Struct, eq=False):
    """Appends that are committed together."""

    appends: list[Append]
    settled: list[Settled]
    size_bytes: int
    started_s: float = 0.0
    task: asyncio.Future[list[AppendResult]] | None = None
    timer: asyncio.TimerHandle | None = None
    has_begun: bool = False
    """True if the journal has it, and stores it before all that it is given later."""


class GroupCommit:
    """The one writer of a process to one journal. All calls are made from the same asyncio loop.

    ``batches``, ``appends`` and ``bytes`` count what was committed; ``commit_last_s`` is how long the last commit took.
    """

    def __init__(self, journal: Journal, *, settings: WriterSettings = WriterSettings()) -> None:  # noqa: B008 - frozen
        self.batches = 0
        self.failed_batches = 0
        """The number of commits that failed or timed out."""
        self.appends = 0
        self.bytes = 0
        self.commit_last_s = 0.0
        self.commit_seconds = Histogram()
        self.landed_s = 0.0
        """The loop's time at which the last commit ended."""
        self.has_room = settings.queue_max_appends > 0
        """True if the next append, if it is as large as those that wait, will be taken."""
        self.on_landed: Callable[[Sequence[Append]], None] = lambda appends: None
        """Called for each batch that the store has answered, also if it failed or came too late."""
        self._journal = journal
        self._settings = settings
        self._queue: list[Append] = []
        self._queue_settled: list[Settled] = []
        self._queue_sizes: list[int] = []
        self._queue_bytes = 0
        self._start_scheduled = False
        self._in_flight: list[_Batch] = []
        """The batches that are being committed, in the order in which they were sent."""
        self._start_from = 1
        """The number of queued appends at which the next batch starts; ``_NEVER``: one has to land first."""
        self._last_appends = 0
        """The number of appends in the last batch: their owners are about to send as many again."""
        self._overdue: set[asyncio.Future[list[AppendResult]]] = set()
        self._stopped: JournalError | None = None
        self._failed: JournalFailed | None = None
        self._idle: asyncio.Event | None = None
        self._untold: tuple[list[Settled], list[AppendResult] | JournalError] | None = None
        """A batch that has landed, whose owners are told in the next turn of the loop."""

    @property
    def failed(self) -> JournalFailed | None:
        """The failure after which the process must end, once it has happened; every later submit raises it."""
        return self._failed

    @property
    def queued(self) -> int:
        """The number of appends that wait for the next commits."""
        return len(self._queue)

    def full(self) -> Overloaded:
        """Returns the error for an append that finds no room in the queue."""
        what, settings = "the journal's write queue", self._settings
        if len(self._queue) >= settings.queue_max_appends:
            return Overloaded(what, limit=settings.queue_max_appends, setting="WriterSettings.queue_max_appends")
        return Overloaded(what, limit=settings.queue_max_bytes, setting="WriterSettings.queue_max_bytes")

    def submit(self, append: Append, settled: Settled) -> None:
        """Queues an append; ``settled`` is called exactly once, in a later turn of the loop.

        It gets the append's result, or the ``AppendUncertain``, ``JournalUnavailable`` or ``JournalFailed`` that hit
        its batch. Within a stream the calls come in the order of submission. Never blocks. Raises ``Overloaded`` when
        the queue is full, ``JournalUnavailable`` after ``close``, ``JournalFailed`` after that failure; then
        ``settled`` is not called.
        """
        if self._stopped is not None:
            raise self._stopped.with_traceback(None)
        own_bytes, settings = append_bytes(append), self._settings
        queued, size_bytes = len(self._queue) + 1, self._queue_bytes + own_bytes
        if queued > settings.queue_max_appends or (size_bytes > settings.queue_max_bytes and queued > 1):
            raise self.full()
        self._queue.append(append)
        self._queue_settled.append(settled)
        self._queue_sizes.append(own_bytes)
        self._queue_bytes = size_bytes
        if queued == settings.queue_max_appends or 2 * size_bytes > settings.queue_max_bytes:
            self._measure_room()
        if queued >= self._start_from and not self._start_scheduled:
            self._start_scheduled = True
            asyncio.get_running_loop().call_soon(self._start)

    async def close(self) -> None:
        """Commits what is queued, for at most ``close_timeout_s``; what is left then is settled as given up."""
        if self._stopped is None:
            self._stopped = JournalUnavailable("The journal's writer is closed, so the append was not stored.")
        if self._in_flight or self._queue:
            self._idle = self._idle or asyncio.Event()
            try:
                async with asyncio.timeout(self._settings.close_timeout_s):
                    await self._idle.wait()
            except TimeoutError:
                _log.warning("journal.writer_gave_up", queued=len(self._queue))
        self._give_up()

    # ------------------------------------------------------------------------------------------------------- batches

    def _start(self) -> None:
        """Starts the batches whose time has come, and notes when that of the next one will."""
        self._start_scheduled = False
        in_flight, loop = self._in_flight, asyncio.get_running_loop()
        if not self._queue and not in_flight and self._idle is not None:
            self._idle.set()
        while len(in_flight) < _IN_FLIGHT_MAX and (not in_flight or in_flight[-1].has_begun):
            # Not with the first few: a commit costs the same for one as for many.
            self._start_from = (len(in_flight[-1].appends) + 1) // 2 if in_flight else 1
            if len(self._queue) < self._start_from:
                return
            batch = self._take()
            if len(self._overdue) >= self._settings.overdue_max_batches:
                why = (
                    f"The store has not answered {len(self._overdue)} batches, so no more are sent until it does. "
                    "Check the database."
                )
                self.failed_batches += 1
                self._settle(batch.settled, JournalUnavailable(why))
                self._start_scheduled = True
                loop.call_soon(self._start)
                return
            batch.started_s = loop.time()
            batch.task = asyncio.ensure_future(self._journal.append(batch.appends))
            batch.has_begun = not isinstance(batch.task, asyncio.Task)
            batch.timer = loop.call_later(self._settings.append_timeout_s, self._timed_out, batch)
            in_flight.append(batch)
            batch.task.add_done_callback(partial(self._landed, batch))
        self._start_from = _NEVER

    def _take(self) -> _Batch:
        settings = self._settings
        queued = len(self._queue)
        # Not more than half of what is outstanding, the batch before this one included: while one half is committed,
        # the loop answers the other half and handles the commands that follow. In one batch they would alternate.
        most = min(settings.batch_max_appends, max(_HALVED_FROM, (queued + self._last_appends + 1) // 2))
        sums = list(accumulate(self._queue_sizes[:most]))
        count = max(bisect_right(sums, settings.batch_max_bytes), 1)
        while count < queued and _must_not_be_parted(self._queue[count - 1], self._queue[count]):
            count += 1
        batch = _Batch(self._queue[:count], self._queue_settled[:count], sum(self._queue_sizes[:count]))
        del self._queue[:count], self._queue_settled[:count], self._queue_sizes[:count]
        self._queue_bytes -= batch.size_bytes
        self._last_appends = count
        self._measure_room()
        return batch

    def _measure_room(self) -> None:
        queued, settings = len(self._queue), self._settings
        size_bytes = self._queue_bytes + self._queue_bytes // max(queued, 1)
        self.has_room = queued < settings.queue_max_appends and size_bytes <= settings.queue_max_bytes

    def _landed(self, batch: _Batch, task: asyncio.Future[list[AppendResult]]) -> None:
        """Takes the outcome of a batch, once the store has answered or the call was given up."""
        outcome = self._outcome(batch, task)
        self.on_landed(batch.appends)
        if batch not in self._in_flight:
            self._overdue.discard(task)
            if isinstance(outcome, JournalFailed):
                self._fail(outcome)
            return
        self._in_flight.remove(batch)
        if batch.timer is not None:
            batch.timer.cancel()
        if isinstance(outcome, JournalFailed):
            self._fail(outcome, batch)
            return
        if not isinstance(outcome, JournalError):
            self.landed_s = asyncio.get_running_loop().time()
            self.commit_last_s = self.landed_s - batch.started_s
            self.commit_seconds.observe(self.commit_last_s)
            self.batches += 1
            self.appends += len(batch.appends)
            self.bytes += batch.size_bytes
        else:
            self.failed_batches += 1
        # The next commit runs beside the callbacks of this one; its answer comes in a later turn of the loop.
        self._start()
        if not self._in_flight or self._in_flight[-1].has_begun:
            self._settle(batch.settled, outcome)
        else:
            # The next batch's task has been made just now. It goes to the store first, and these are told afterwards.
            self._tell()
            self._untold = (batch.settled, outcome)
            asyncio.get_running_loop().call_soon(self._tell)

    @staticmethod
    def _outcome(batch: _Batch, task: asyncio.Future[list[AppendResult]]) -> list[AppendResult] | JournalError:
        if task.cancelled():
            return AppendUncertain("The append was cancelled. It is unknown whether it is stored.")
        error = task.exception()
        if error is None:
            results = task.result()
            if len(results) == len(batch.appends):
                return results
            error = AssertionError(f"{len(results)} results for {len(batch.appends)} appends")
        if isinstance(error, JournalError):
            return error
        _log.error("journal.append_raised", error=repr(error), exc_info=error)
        uncertain = AppendUncertain(f"The journal raised {error!r}. It is unknown whether the batch is stored.")
        uncertain.__cause__ = error
        return uncertain

    def _timed_out(self, batch: _Batch) -> None:
        if batch not in self._in_flight or batch.task is None or batch.task.done():
            return
        self._in_flight.remove(batch)
        self.failed_batches += 1
        self._overdue.add(batch.task)
        _log.warning("journal.append_timed_out", appends=len(batch.appends), overdue=len(self._overdue))
        timeout_s = self._settings.append_timeout_s
        # The store may keep the batch for as long as it likes, but not those who have waited for it.
        settled, batch.settled = batch.settled, []
        self._settle(
            settled,
            AppendUncertain(
                f"The journal gave no answer within {timeout_s:g} s (WriterSettings.append_timeout_s). It is unknown "
                "whether the append is stored."
            ),
        )
        self._start()

    def _tell(self) -> None:
        untold, self._untold = self._untold, None
        if untold is not None:
            self._settle(*untold)

    def _settle(self, callbacks: Sequence[Settled], outcome: Sequence[AppendResult] | JournalError) -> None:
        self._tell()
        results = repeat(outcome) if isinstance(outcome, JournalError) else outcome
        for settled, result in zip(callbacks, results, strict=False):
            try:
                settled(result)
            except Exception as error:  # noqa: BLE001 - one owner's mistake must not keep the others waiting
                _log.error("journal.settled_raised", error=repr(error), exc_info=error)

    def _fail(self, failure: JournalFailed, batch: _Batch | None = None) -> None:
        """Stops all appending, and settles the batch in flight and all that is queued."""
        self._failed = self._failed or failure
        self._stopped = failure
        _log.critical("journal.failed", error=str(failure))
        if batch is not None:
            self._settle(batch.settled, failure)
        self._give_up()
        if self._idle is not None:
            self._idle.set()

    def _give_up(self) -> None:
        """Settles everything that is still open, and lets go of calls that may never return."""
        in_flight, self._in_flight = self._in_flight, []
        self._start_from = _NEVER
        for batch in in_flight:
            if batch.timer is not None:
                batch.timer.cancel()
            if batch.task is not None:
                batch.task.cancel()
            self._settle(
                batch.settled,
                self._failed
                or AppendUncertain(
                    "The journal's writer was closed during a commit. It is unknown whether the append is stored."
                ),
            )
        for task in self._overdue:
            task.cancel()
        while self._queue:
            self._settle(self._take().settled, self._stopped or JournalUnavailable("The journal's writer is closed."))


def _must_not_be_parted(first: Append, second: Append) -> bool:
    """True for two messages of one lane, of which the first has led to no event.

    No expected sequence ties the second to it then. In another commit the second could be stored although the first is
    lost, and the first would be delivered again, out of order.
    """
    one, other = first.settles, second.settles
    if first.events or one is None or other is None or one.name is not None:
        return False
    return (first.stream, one.sender) == (second.stream, other.sender) and one.number < other.number
