"""Decides which records of a stream retention may remove next. It only reads the journal.

Age is not enough, because a record must stay while a retry could still look for it. This applies to an outcome that is
stored under a caller's idempotency key. It also applies to a workflow step's outcome, while the run may repeat the
step.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Container, Iterable, Sequence
from itertools import pairwise
from typing import Final, NamedTuple, TypeAlias

from actorkit.errors import JournalCorrupt
from actorkit.journal.engine.checksums import check_sound
from actorkit.journal.engine.positions import POSITION_MASK
from actorkit.journal.parts import Removals
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.removal import Removal, gaps_of
from actorkit.persistence.key_filter import keys_window_us
from actorkit.persistence.keys import RESENT_WINDOW_MIN_US
from actorkit.persistence.records import decode_metadata
from actorkit.persistence.settings import PersistenceSettings
from actorkit.persistence.stream_starts import DELETED, STREAM_START_NAMES
from actorkit.transactions.shares import transaction_id

_RECORDS_AT_ONCE: Final = 100
"""The most records that retention removes in one transaction. Commands of other entities may have to wait for it."""
_PAGE_BYTES: Final = 4 << 20
"""The memory for one read of an entity's outcomes. PostgreSQL may sort all of them for each read, so pages are long."""
_RECORD_BYTES: Final = 512
_SMALL_BYTES: Final = 1 << 16
_STEP_KEY_CHARS: Final = 32
_KEYS_MAX: Final = 1_000
_KEYED_MAX: Final = 100_000
_RUNS_CACHED_MAX: Final = 10_000


class RunFacts(NamedTuple):
    """The facts about a run that decide whether it may repeat a step."""

    began_us: int
    is_over: bool
    is_waiting: bool


ReadRun: TypeAlias = Callable[[Store, str], Awaitable[RunFacts | None]]
"""Reads the facts about the run with this stream name. Returns ``None`` if there is no such run."""


class Trimmer:
    """Selects the records that one retention pass may remove, and caches the states of the runs that it has read."""

    def __init__(
        self, store: Store, removing: Removals, settings: PersistenceSettings, now_us: int, read_run: ReadRun
    ) -> None:
        self._store = store
        self._read_run = read_run
        self._removing = removing
        self._keys_since_us = now_us - keys_window_us(settings)
        self._resent_since_us = now_us - RESENT_WINDOW_MIN_US
        self._skew_us = int(settings.clocks_differ_max_s * 1e6)
        self._runs: dict[str, RunFacts | None] = {}

    async def has_live_keys(self, stream: str) -> bool:
        """Return True if this run has stored an idempotency key that a caller or an unfinished run may still repeat."""
        for record in await self._store.recent_keys(stream, since_us=0, limit=_KEYS_MAX):
            if await self._is_needed(record, by_waiting_runs=True):
                return True
        return False

    async def is_awaited(self, parents: Iterable[str], ended_us: int) -> bool:
        """Return True if one of ``parents`` may still ask for the result of a run that ended at ``ended_us``."""
        for parent in parents:
            if await self._open_run(parent, ended_us) is not None:
                return True
        return False

    async def next_removal(
        self, shard: int, epoch: int, stream: str, start: int, *, keeps_deletion: bool = False
    ) -> Removal | None:
        """Select the next records to remove before a deletion or checkpoint. ``start`` is that event's sequence number.

        If the entity's last event is that deletion, remove it too, unless ``keeps_deletion`` is set. The work is done
        when the returned ``Removal`` has ``completes`` or ``whole`` set. Return ``None`` if the next record is still
        needed.
        """
        events = await self._store.read_stream(stream, after=0, limit=_RECORDS_AT_ONCE + 1)
        found = [event for event in events if event.sequence == start]
        found = found or await self._store.read_stream(stream, after=start - 1, limit=1)
        if not found or found[0].sequence != start:
            # The shard's previous owner has removed it meanwhile.
            return None
        if found[0].type not in STREAM_START_NAMES:
            raise JournalCorrupt(f"Event {start} of {stream} is listed as a deletion or checkpoint, but is neither.")
        if found[0].type != DELETED.type:
            # Only the earlier events can still tell the state of a damaged checkpoint.
            check_sound(found[0])
        is_end = found[0].type == DELETED.type and events[-1:] == found and len(events) <= _RECORDS_AT_ONCE
        is_end = is_end and not keeps_deletion
        events = [event for event in events if event.sequence <= start]
        needless = await self._count_needless(events)
        cut = _cut(events, needless)
        before = POSITION_MASK if is_end else events[cut].position
        outcomes = await self._removing.read_outcomes(stream, after=0, before=before, limit=_RECORDS_AT_ONCE)
        free = [record for record in outcomes if not await self._is_needed(record)]
        has_all = len(free) == len(outcomes) < _RECORDS_AT_ONCE

        # A recovery that reads several pages could take the first for the whole stream, so those go in two steps.
        is_small = len(events) == 1 or sum(len(event.payload) for event in events) <= _SMALL_BYTES
        if is_end and has_all and is_small and needless == len(events):
            return Removal(shard, epoch, stream, events[-1].position, gaps_of(events + free), start, whole=True)
        completes = has_all and not is_end and events[cut].sequence == start
        if not (cut or free or completes):
            return None
        first_kept = events[cut]
        gaps = gaps_of(events[:cut] + free)
        return Removal(shard, epoch, stream, first_kept.position, gaps, first_kept.sequence - 1, completes)

    async def next_states(
        self, shard: int, epoch: int, records: Sequence[Recorded], until_us: int, keyed: set[str], *, has_more: bool
    ) -> Removal | None:
        """Select those of a ``StateActor``'s oldest ``records`` that were replaced up to ``until_us``.

        The work is done when the returned ``Removal`` has ``completes`` set. Return ``None`` if all are still needed.

        Expired outcomes go too, unless the entity is in ``keyed``. It is added there if its oldest outcomes are all
        needed, so that an entity with a key on each command does not have them read again with each new state.
        """
        replaced: list[Recorded] = []
        for record, following in pairwise(records):
            if following.time_us > until_us or following.type not in STREAM_START_NAMES:
                break
            replaced.append(record)
        cut = await self._count_needless_states(replaced)
        kept = records[cut]
        if cut:
            # Only the earlier records can still help with a damaged state.
            check_sound(kept)
        outcomes: list[Recorded] = []
        if kept.stream not in keyed:
            outcomes = await self._removing.read_outcomes(
                kept.stream, after=0, before=kept.position, limit=_RECORDS_AT_ONCE
            )
        free = [each for each in outcomes if self._is_past_retries(each) and not await self._is_needed(each)]
        if outcomes and not free and len(keyed) < _KEYED_MAX:
            keyed.add(kept.stream)
        is_held_up = cut < len(replaced) or (has_more and cut == len(records) - 1) or kept.stream in keyed
        completes = not is_held_up and len(free) == len(outcomes) < _RECORDS_AT_ONCE
        if not (cut or free or completes):
            return None
        gaps = gaps_of([*records[:cut], *free])
        return Removal(shard, epoch, kept.stream, kept.position, gaps, kept.sequence - 1, completes)

    async def next_leftovers(self, shard: int, epoch: int, stream: str, *, is_deleted: bool) -> Removal | None:
        """Select the next expired command outcomes to remove, for an entity that is deleted or has no events.

        An entity without events is removed together with its last outcomes. The oldest outcomes go first, because an
        activation needs the newest one: it shows that the archive may hold more idempotency keys.
        """
        outcomes = await self._removing.read_outcomes(stream, after=0, before=POSITION_MASK, limit=_RECORDS_AT_ONCE + 1)
        free: list[Recorded] = []
        for record in outcomes[:_RECORDS_AT_ONCE]:
            if not await self._has_expired(record):
                break
            free.append(record)
        if not free:
            return None
        whole = len(free) == len(outcomes) and not is_deleted
        return Removal(shard, epoch, stream, free[0].position, gaps_of(free), until=0, whole=whole)

    async def expired_shares(self, stream: str, after: int, expiring: Container[str]) -> AsyncGenerator[list[Recorded]]:
        """Yield the expired records without events that transactions have left after a position, in batches.

        ``expiring`` has the entity types with a retention period. The steps of other workflows never expire. The newest
        outcome stays: it shows an activation that the archive may hold more idempotency keys.
        """
        limit = _RECORDS_AT_ONCE
        while True:
            page = await self._removing.read_outcomes(stream, after=after, before=POSITION_MASK, limit=limit + 1)
            free: list[Recorded] = []
            for record in filter(transaction_id, page[:-1]):
                run = _run_of(record)
                if (not run or run.partition("/")[0] in expiring) and await self._has_expired(record):
                    free.append(record)
            for start in range(0, len(free), _RECORDS_AT_ONCE):
                yield free[start : start + _RECORDS_AT_ONCE]
            if len(page) <= limit or page[-1].time_us >= self._keys_since_us:
                return
            after = page[-2].position
            largest_bytes = _RECORD_BYTES + max(len(record.outcome or b"") for record in page)
            limit = max(_PAGE_BYTES // largest_bytes, _RECORDS_AT_ONCE)

    async def _has_expired(self, record: Recorded) -> bool:
        """Return True if no retry can look for this stored command outcome any more.

        A rewind may repeat a step of a finished run, so a step's outcome stays as long as that run's history.
        """
        if record.time_us >= self._keys_since_us:
            return False
        if not self._is_past_resending(record):
            return False
        run = _run_of(record)
        return not run or await self._run(run, record.time_us) is None

    def _is_past_retries(self, record: Recorded) -> bool:
        """Return False if a state has a key within the window. A user's key may look like that of a step."""
        return (record.key is None or record.time_us < self._keys_since_us) and self._is_past_resending(record)

    def _is_past_resending(self, record: Recorded) -> bool:
        """Return False if a resent hop may still look for this record of a transaction, however short the window is."""
        return record.time_us < self._resent_since_us or not transaction_id(record)

    async def _count_needless_states(self, states: Sequence[Recorded]) -> int:
        """Count the states before the first that is the only record of a needed key. See ``Append.outcome_record``."""
        keyed = [each for each in states if each.key is not None]
        copies: dict[int, Recorded] = {}
        if keyed:
            outcomes = await self._removing.read_outcomes(
                keyed[0].stream, after=keyed[0].position, before=keyed[-1].position + 2, limit=len(states)
            )
            copies = {each.position - 1: each for each in outcomes}
        for count, state in enumerate(states):
            copy = copies.get(state.position)
            if copy is not None and (copy.key, copy.outcome) == (state.key, state.outcome):
                continue
            if not self._is_past_retries(state) or await self._is_needed(state):
                return count
        return len(states)

    async def _count_needless(self, events: Sequence[Recorded]) -> int:
        for count, event in enumerate(events):
            if await self._is_needed(event):
                return count
        return len(events)

    async def _is_needed(self, record: Recorded, *, by_waiting_runs: bool = False) -> bool:
        """Return True if a caller or an unfinished run may still repeat the idempotency key of ``record``.

        A run in the phase ``waiting`` has stored the outcomes of all its steps, so it repeats none. But it may still
        need another run's result. Set ``by_waiting_runs`` to count such runs too.
        """
        if record.key is None:
            return False
        metadata = decode_metadata(record.metadata)
        is_step = len(record.key) == _STEP_KEY_CHARS and "/" in metadata.causation == metadata.correlation
        if not is_step:
            return record.time_us >= self._keys_since_us
        run = await self._open_run(metadata.causation, record.time_us)
        return run is not None and (by_waiting_runs or not run.is_waiting)

    async def _open_run(self, stream: str, time_us: int) -> RunFacts | None:
        run = await self._run(stream, time_us)
        return None if run is None or run.is_over else run

    async def _run(self, stream: str, time_us: int) -> RunFacts | None:
        """Return the state of a run, or ``None`` if it does not exist or has restarted since ``time_us``."""
        if stream in self._runs:
            run = self._runs[stream]
        else:
            run = await self._read_run(self._store, stream)
            if len(self._runs) >= _RUNS_CACHED_MAX:
                self._runs.clear()
            self._runs[stream] = run
        return run if run is not None and run.began_us <= time_us + self._skew_us else None


def _run_of(record: Recorded) -> str:
    """Return the run whose step may have stored this record, or "" if it is no step's."""
    cause = decode_metadata(record.metadata).causation
    return cause if len(record.key or "") == _STEP_KEY_CHARS and "/" in cause else ""


def _cut(events: Sequence[Recorded], needless: int) -> int:
    """Return how many of the oldest ``events`` to remove. Only the first ``needless`` events may be removed.

    The remaining events begin with a deletion or a checkpoint, unless that event is too far away for one transaction.
    """
    most = min(needless, len(events) - 1)
    at_start = max((n for n in range(most + 1) if events[n].type in STREAM_START_NAMES), default=0)
    return at_start or (most if most == len(events) - 1 else 0)
