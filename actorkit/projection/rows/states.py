"""The states of entities, and the rows that a ``Table`` makes of them.

A table that follows the state needs each entity's state exactly at its last record in a batch. A later state might be
lost in a fail-over that no cursor notices. The states of recent entities stay in memory, so a batch usually applies
only its own events. The others are recovered like an entity, a few reads for many of them.

The rows of those entities stay too. So an entity with 50,000 children writes only the child that has changed.
"""

import asyncio
import sys
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import batched
from typing import Any, Final, cast

from actorkit._util.slices import TimeSlice
from actorkit.errors import EventError, HistoryRemoved, JournalCorrupt, JournalUnavailable
from actorkit.journal.engine.checksums import check_sound
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import DELETED_TYPE, EventPage
from actorkit.journal.removal import newest_origin
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.recovering.recovery import Recovery, fold_in_slices, recover
from actorkit.persistence.recovering.snapshots import encode_state
from actorkit.persistence.recovering.tails import read_tails, recover_from
from actorkit.projection.events import cause_of
from actorkit.projection.rows.children import Call, apply_calls
from actorkit.projection.rows.columns import Columns

type EntityRows = dict[Any, dict[str, Any]]
"""The rows of one entity as they are stored, by their last key."""

_MEMORY_BYTES: Final = 64 << 20
_ENTITY_BYTES: Final = 500
_ROW_BYTES: Final = 300
_BYTES_PER_ENCODED_BYTE: Final = 8
_PAGE_EVENTS: Final = 1_000
_STREAMS_AT_ONCE: Final = 256
_RECOVERIES_AT_ONCE: Final = 8
_CALLS_AT_ONCE: Final = 200


@dataclass(slots=True)
class Remembered:
    """What is known of one entity."""

    recovery: Recovery | None = None
    rows: EntityRows | None = None
    rows_at: int = 0
    """The sequence for which the ``rows`` were made."""
    state_bytes: int = 0


class States:
    """The states of one entity type, for one version of a table. A caller takes an entity out while it uses it."""

    def __init__(self, store: Store, entity_type: EntityType) -> None:
        self._store = store
        self._type = entity_type
        self._entities: OrderedDict[str, tuple[Remembered, int]] = OrderedDict()
        self._bytes = 0
        self._generation = store.generation

    def take(self, stream: str) -> Remembered:
        if self._generation != self._store.generation:
            self._generation = self._store.generation
            self._entities.clear()
            self._bytes = 0
        entity, size_bytes = self._entities.pop(stream, (Remembered(), 0))
        self._bytes -= size_bytes
        return entity

    def put(self, stream: str, entity: Remembered) -> None:
        self.take(stream)
        size_bytes = _ENTITY_BYTES + _BYTES_PER_ENCODED_BYTE * entity.state_bytes + _ROW_BYTES * len(entity.rows or ())
        # The largest entities cost most to recover, so small ones must not push them out at once.
        size_bytes = min(size_bytes, _MEMORY_BYTES // 4)
        self._entities[stream] = entity, size_bytes
        self._bytes += size_bytes
        while self._bytes > _MEMORY_BYTES:
            self.take(next(iter(self._entities)))

    async def load(self, by_stream: Mapping[str, Sequence[Recorded]]) -> None:
        """Recovers the entities whose states do not follow from these records. ``state_after`` meets any error."""
        if self._type.keeps_state:
            return
        lasts: dict[str, int] = {}
        for stream, records in by_stream.items():
            entity = self.take(stream)
            if self._continued(entity.recovery, records) is None:
                lasts[stream] = records[-1].sequence
            self.put(stream, entity)
        for streams in batched(lasts, _STREAMS_AT_ONCE, strict=False):
            left = await self._load_together({stream: lasts[stream] for stream in streams})
            for some in batched(left, _RECOVERIES_AT_ONCE, strict=False):
                found = await asyncio.gather(
                    *(self._recover(each, lasts[each]) for each in some), return_exceptions=True
                )
                for stream, recovery in zip(some, found, strict=True):
                    if isinstance(recovery, JournalUnavailable):
                        raise recovery
                    if isinstance(recovery, Recovery):
                        self._put_recovered(stream, recovery)

    async def _load_together(self, lasts: Mapping[str, int]) -> set[str]:
        """Recovers the entities with a short history or a recent snapshot. Returns the others."""
        left = set(lasts)
        starts = await self._store.read_starts([*lasts], limit=min(max(lasts.values()), _PAGE_EVENTS))
        for (stream, last), start in zip(lasts.items(), starts, strict=True):
            if start.events is not None and last in start.events.sequences:
                with suppress(EventError, JournalCorrupt):
                    recovery = Recovery(self._type.new_state())
                    await fold_in_slices(recovery, self._type, stream, _until(start.events, last))
                    self._put_recovered(stream, recovery)
                    left.remove(stream)
        for stream, tail in (await read_tails(self._store, [*left])).items():
            if tail.snapshot.sequence <= lasts[stream]:
                found = await recover_from(self._type, tail._replace(events=_until(tail.events, lasts[stream])))
                if found is not None and found.sequence == lasts[stream]:
                    self._put_recovered(stream, found)
                    left.remove(stream)
        return left

    def _put_recovered(self, stream: str, recovery: Recovery) -> None:
        entity = self.take(stream)
        entity.recovery = recovery
        entity.state_bytes = recovery.size_bytes
        self.put(stream, entity)

    def _continued(self, recovery: Recovery | None, records: Sequence[Recorded]) -> Recovery | None:
        """Returns a recovery that the later ones of these records lead to the state after the last one, if any."""
        first = records[0]
        last = records[-1]
        if recovery is not None and recovery.sequence == last.sequence:
            return recovery
        if last.sequence - first.sequence >= len(records):
            return None
        if recovery is not None and first.sequence - 1 <= recovery.sequence < last.sequence:
            return recovery
        if first.sequence == 1 or first.type == DELETED_TYPE:
            return Recovery(self._type.new_state(), first.sequence - 1)
        return None

    async def state_after(self, entity: Remembered, records: Sequence[Recorded]) -> Any:
        """Returns the state after an entity's records of a batch, or ``None`` if retention has removed that past.

        Raises ``EventError`` or ``JournalCorrupt`` for this entity, and other kinds of ``JournalError`` for all.
        """
        last = records[-1]
        if self._type.keeps_state:
            check_sound(last)
            return self._type.codec.decode(last.type, last.version, last.payload)
        recovery = self._continued(entity.recovery, records)
        if recovery is None:
            try:
                recovery = await self._recover(last.stream, last.sequence)
            except HistoryRemoved:
                return None  # The record that has replaced it lies ahead in the log.
        later = page_of(each for each in records if each.sequence > recovery.sequence)
        await fold_in_slices(recovery, self._type, last.stream, later)
        entity.recovery = recovery
        return recovery.state

    async def _recover(self, stream: str, sequence: int) -> Recovery:
        recovery = await recover(self._store, self._type, stream, page_events=_PAGE_EVENTS, max_sequence=sequence)
        if recovery.sequence != sequence:
            raise JournalUnavailable(f"{stream} has lost event {sequence} while it was read. Retry.")
        return recovery

    async def rows_after(self, columns: Columns, entity: Remembered, records: Sequence[Recorded]) -> EntityRows | None:
        """Like ``state_after``, and calls the handler. Raises its errors too."""
        last = records[-1]
        if last.type == DELETED_TYPE:
            entity.recovery = None
            return {}
        state = await self.state_after(entity, records)
        if state is None:
            return None
        before = _encoded(entity)
        rows: EntityRows = {}
        time_slice = TimeSlice()
        for calls in batched(_calls_for(columns, self._type, state, last), _CALLS_AT_ONCE, strict=False):
            apply_calls(columns, last.stream.partition("/")[2], calls, rows)
            await time_slice.next_item()
        entity.state_bytes = len(before)
        if not before or _encoded(entity) != before:
            entity.recovery = None  # The handler has changed the state, as by sorting a list.
        return rows


async def replayed_rows(
    store: Store,
    columns: Columns,
    entity_type: EntityType,
    stream: str,
    until: int = sys.maxsize,
    dropped: Container[tuple[str, int]] = (),
) -> EntityRows:
    """Replays an entity without snapshots, and returns its rows at a position. A dropped state has none."""
    start = await newest_origin(store, stream, None, None)
    while start and (await store.read_stream(stream, after=start - 1, limit=1))[0].position > until:
        start = await newest_origin(store, stream, start - 1, None)
    recovery = Recovery(entity_type.new_state())
    if start:
        recovery.skip_to(entity_type, start)
    last = None
    while page := await store.read_stream(stream, after=recovery.sequence, limit=_PAGE_EVENTS):
        records = [each for each in page if each.position <= until]
        if not records:
            break
        await fold_in_slices(recovery, entity_type, stream, page_of(records))
        last = records[-1]
    if last is None or (stream, last.sequence) in dropped:
        return {}
    return rows_of_state(columns, entity_type, recovery.state, last)


def rows_of_state(columns: Columns, entity_type: EntityType, state: Any, last: Recorded) -> EntityRows:
    rows: EntityRows = {}
    if last.type != DELETED_TYPE:
        apply_calls(columns, last.stream.partition("/")[2], _calls_for(columns, entity_type, state, last), rows)
    return rows


def page_of(records: Iterable[Recorded]) -> EventPage:
    return EventPage.of([(each.sequence, each.type, each.version, each.payload, each.time_us) for each in records])


def _calls_for(columns: Columns, entity_type: EntityType, state: Any, last: Recorded) -> Iterator[Call]:
    """Yields the calls that make an entity's rows."""
    handler = columns.row.handlers[cast("Any", entity_type.state)]
    cause: tuple[object, ...] = ()
    if handler.wants_cause and entity_type.cls.__keep_events__ is not None and not entity_type.keeps_state:
        cause = (_CauseWithoutEvent(last),)
    elif handler.wants_cause:
        cause = (cause_of(last),)
    if columns.row.__child_key__ is None:
        yield Call(last.stream.partition("/")[2], handler.function, (state, *cause))
    for child, arguments in handler.children.named_by(state):
        columns.check_child(child)
        yield Call(child, handler.function, (*arguments, *cause))


class _CauseWithoutEvent:
    """The ``Cause`` of a state with ``keep``. A rebuild could not tell the time or the caller of a removed event."""

    def __init__(self, last: Recorded) -> None:
        self.type, _, self.entity = last.stream.partition("/")
        self.version = last.sequence
        self.shard = last.shard
        self.position = last.position
        self.id = f"{last.stream}/{last.sequence}"

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"{self.type} has keep, which removes its events, so the cause of its state has no {name}. Put that value "
            "into an event and the state."
        )


def _encoded(entity: Remembered) -> bytes:
    """Returns nothing if there is no state to remember."""
    if entity.recovery is not None:
        with suppress(ValueError):
            return encode_state(entity.recovery.state)
    return b""


def _until(page: EventPage, sequence: int) -> EventPage:
    end = bisect_right(page.sequences, sequence)
    return EventPage(page.sequences[:end], page.kinds[:end], page.payloads[:end], page.time_us, False)
