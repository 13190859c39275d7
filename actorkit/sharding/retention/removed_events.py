"""Tells a reader of the logs which events of an entity type retention has removed.

A gap says only that some records are gone. They may have been of no use to the reader. So before retention removes
events, it notes the highest position of each kind, for their entity type and shard. A reader has missed an event if the
note of a kind that it handles lies beyond its cursor. A note consists of rows of the table ``removal_fact``.

Some removals have no note: release 0.10.0 wrote none, and the tools of 0.11.0 lose them. So a note also says which
deletions it covers. Of any other deletion, a reader can only ask whether earlier events are gone. That evidence ends
when retention removes the deletion itself. The note then records that events of unknown kinds are gone::

    e  e  State  e  e  State        The second removal takes the first state, which no note covers.
    |-1-| |---- 2 ---|              So events of any kind may be gone, up to the position of that state.

The stored state of an entity with ``keep`` counts as a deletion here, because it replaces removed events too.

Release 0.11.0 knows a note only as a row of the table of snapshots. Its nodes may run beside this release, or after a
rollback. So a read merges that row, and a write stores the merged note in both places.
"""

from collections import defaultdict
from collections.abc import Collection, Container, Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from actorkit.journal.engine.removal_snapshots import row_name
from actorkit.journal.partitioned.groups import partition_count
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import DELETED_TYPE, STORED_STATE_TYPE, FactKind, RemovalFact, StoredSnapshot
from actorkit.journal.removal import newest_listed

_STARTS: Final = (DELETED_TYPE, STORED_STATE_TYPE)


class RemovedEvents(msgspec.Struct):
    """The note of one entity type in one shard. Release 0.11.0 decodes the first four fields by their names."""

    positions: dict[str, int] = {}
    """The highest removed position, by the event's name."""
    first: int = 0
    last: int = 0
    """The note covers the deletions at the positions from ``first`` to ``last``."""
    outlived: dict[str, int] = {}
    """Like ``positions``, for the events that a stored state has replaced. No deletion undoes those."""
    unknown: int = 0
    """Events of any kind may be gone up to this position."""
    unknown_outlived: int = 0
    """Like ``unknown``, for the events that a stored state may have replaced."""

    def last_removed(self, events: Collection[str], *, only_outlived: bool) -> int:
        """Return the highest position at which an event with one of these names may be gone, or 0.

        With ``only_outlived``, only the events that a stored state has replaced count.
        """
        if only_outlived:
            return max((max(self.outlived.get(name, 0), self.unknown_outlived) for name in events), default=0)
        return max((max(self.positions.get(name, 0), self.unknown) for name in events), default=0)

    def covers(self, deletion: Recorded) -> bool:
        """Return True if ``last_removed`` accounts for the events that were removed before this deletion."""
        return self.first <= deletion.position <= self.last

    def add(self, kind: FactKind, event: str, position: int) -> None:
        """Merge one fact into the note, as ``write_removal_facts`` does."""
        match kind:
            case "removed":
                self.positions[event] = max(position, self.positions.get(event, 0))
            case "outlived":
                self.outlived[event] = max(position, self.outlived.get(event, 0))
            case "first":
                self.first = min(position, self.first or position)
            case "last":
                self.last = max(position, self.last)
            case "unknown":
                self.unknown = max(position, self.unknown)
            case "unknown_outlived":
                self.unknown_outlived = max(position, self.unknown_outlived)

    def add_unknown(self, position: int, *, may_be_outlived: bool) -> None:
        self.add("unknown", "", position)
        if may_be_outlived:
            self.add("unknown_outlived", "", position)

    def facts(self) -> Iterator[tuple[FactKind, str, int]]:
        """Yield the kind, the event's name and the position of each fact."""
        for event, position in self.positions.items():
            yield "removed", event, position
        for event, position in self.outlived.items():
            yield "outlived", event, position
        if self.last:
            yield "first", "", self.first
            yield "last", "", self.last
        if self.unknown:
            yield "unknown", "", self.unknown
        if self.unknown_outlived:
            yield "unknown_outlived", "", self.unknown_outlived


class Selected(NamedTuple):
    """Events that are about to be removed, and the deletion that has made them obsolete."""

    events: Sequence[Recorded]
    deletion: Recorded


class Trimmed(NamedTuple):
    """A deletion that has lost events since its entity's previous deletion."""

    deletion: Recorded
    may_have_later_events: bool


async def read_removed(store: Store, type: str, shards: Collection[int]) -> dict[int, RemovedEvents]:
    """Return the note of an entity type for each of the ``shards``. Call this after the read that found a gap."""
    notes = await _read_table(store, type, shards)
    for shard, note in notes.items():
        is_whole = await _merge_row_of_0_11(store, type, shard, note)
        if not is_whole:
            note.add_unknown(note.last, may_be_outlived=True)
    return notes


async def note_removals(store: Store, type: str, selected: Sequence[Selected], *, continued: Container[str]) -> None:
    """Note the events of entities of one type. The caller has noted the last removal of each ``continued`` stream."""
    if not selected:
        return
    by_shard: dict[int, list[Selected]] = defaultdict(list)
    for each in selected:
        by_shard[each.deletion.shard].append(each)
    facts: list[RemovalFact] = []
    notes = await _read_table(store, type, list(by_shard))
    for shard, note in notes.items():
        is_whole = await _merge_row_of_0_11(store, type, shard, note)
        # These checks come first, because the new removals widen what the note covers.
        for each in by_shard[shard]:
            if each.deletion.stream not in continued:
                _add_unnoted_past(note, each)
        for each in by_shard[shard]:
            _add_removal(note, each)
        if not is_whole:
            note.add_unknown(note.last, may_be_outlived=True)
        await _save_row_of_0_11(store, type, shard, note)
        facts += [RemovalFact(shard, type, *fact) for fact in note.facts()]
    await store.write_removal_facts(facts)


async def _read_table(store: Store, type: str, shards: Collection[int]) -> dict[int, RemovedEvents]:
    notes = {shard: RemovedEvents() for shard in shards}
    for fact in await store.read_removal_facts(type, shards):
        notes[fact.shard].add(fact.kind, fact.event, fact.position)
    return notes


def _add_unnoted_past(note: RemovedEvents, selected: Selected) -> None:
    """Record unknown events if the stream has lost its beginning in a removal that the note does not cover."""
    oldest = selected.events[0]
    if oldest.sequence == 1 or note.covers(oldest):
        return
    # A removal of many events takes several transactions, so it may have stopped short of its deletion.
    start = next((each for each in selected.events if each.type in _STARTS), selected.deletion)
    if not note.covers(start):
        note.add_unknown(oldest.position, may_be_outlived=start.type == STORED_STATE_TYPE)


def _add_removal(note: RemovedEvents, selected: Selected) -> None:
    deletion = selected.deletion
    for event in selected.events:
        note.add("removed", event.type, event.position)
        if deletion.type == STORED_STATE_TYPE:
            note.add("outlived", event.type, event.position)
    note.add("first", "", deletion.position)
    note.add("last", "", deletion.position)


async def _merge_row_of_0_11(store: Store, type: str, shard: int, note: RemovedEvents) -> bool:
    """Merge the snapshot row into the table's ``note``. Return False if facts that only the row had may be lost.

    The row is written before the table and read after it, so the row covers the table's first deletion. Otherwise the
    row has been deleted meanwhile, as by ``journal drop-snapshots`` of 0.11.0.
    """
    saved = RemovedEvents()
    for row in await store.load_snapshots(_row_name(store, type, shard), limit=1):
        saved = msgspec.msgpack.decode(row.payload, type=RemovedEvents)
    is_whole = not note.first or 0 < saved.first <= note.first
    for fact in saved.facts():
        note.add(*fact)
    return is_whole


async def _save_row_of_0_11(store: Store, type: str, shard: int, note: RemovedEvents) -> None:
    """Without this, the next note of 0.11.0 would cover this release's removals, and lack their events."""
    # A store keeps the row with the highest sequence.
    row = StoredSnapshot(_row_name(store, type, shard), note.last, 0, msgspec.msgpack.encode(note))
    await store.save_snapshot(row, keep=1)


def _row_name(store: Store, type: str, shard: int) -> str:
    return row_name(type, shard, shards=store.shards, partitions=partition_count(store))


async def trimmed(store: Store, deletions: Sequence[Recorded]) -> list[Trimmed]:
    """Return those of the deletions that have lost events, in their order."""
    found: list[Trimmed] = []
    starts = await store.read_starts([each.stream for each in deletions], limit=2) if deletions else []
    for deletion, start in zip(deletions, starts, strict=True):
        page = start.events
        if page is None or not page.sequences or (page.more and len(page.sequences) == 1):
            page = await store.read_events(deletion.stream, after=0, limit=2)
        if not page.sequences or page.sequences[0] == 1:
            continue
        first = page.sequences[0]
        if deletion.type == STORED_STATE_TYPE:
            has_lost_events = not await newest_listed(store, deletion.stream, deletion.sequence - 1, None)
        else:
            has_lost_events = first >= deletion.sequence or page.kinds[0][0] not in _STARTS
        if has_lost_events:
            found.append(Trimmed(deletion, page.more or page.sequences[-1] > deletion.sequence))
    return found
