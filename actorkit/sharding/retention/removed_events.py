"""Tells a reader of the logs which events of an entity type retention has removed.

A gap says only that some records are gone. They may have been of no use to the reader. So before retention removes
events, it notes the highest position of each kind, for their entity type and shard. A reader has missed an event if the
note of a kind that it handles lies beyond its cursor.

A note is a row in the table of snapshots, which a copy of the journal leaves out. Release 0.10.0 writes none. So a note
also says which deletions it covers. Of any other deletion, a reader can only ask whether earlier events are gone.

The stored state of an entity with ``keep`` counts as a deletion here, because it replaces removed events too.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import count
from typing import Final, NamedTuple

import msgspec

from actorkit._base.ids import shard_of
from actorkit.journal.partitioned.groups import partition_count
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import DELETED_TYPE, STORED_STATE_TYPE, StoredSnapshot
from actorkit.journal.removal import newest_listed

_ROW_TYPE: Final = "actorkit.removed"


class RemovedEvents(msgspec.Struct):
    """The note of one entity type in one shard."""

    positions: dict[str, int] = {}
    """The highest removed position, by the event's name."""
    first: int = 0
    last: int = 0
    """The note covers the deletions at the positions from ``first`` to ``last``."""
    outlived: dict[str, int] = {}
    """Like ``positions``, for the events that a stored state has replaced. No deletion undoes those."""


class Selected(NamedTuple):
    """Events that are about to be removed, and the deletion that has made them obsolete."""

    events: Sequence[Recorded]
    deletion: Recorded


class Trimmed(NamedTuple):
    """A deletion that has lost events since its entity's previous deletion."""

    deletion: Recorded
    may_have_later_events: bool


async def read_removed(store: Store, type: str, shard: int) -> RemovedEvents:
    for row in await store.load_snapshots(_row_name(store, type, shard), limit=1):
        return msgspec.msgpack.decode(row.payload, type=RemovedEvents)
    return RemovedEvents()


async def note_removals(store: Store, selected: Sequence[Selected]) -> None:
    """Note the events of entities of one type."""
    by_shard: dict[int, list[Selected]] = defaultdict(list)
    for each in selected:
        by_shard[each.deletion.shard].append(each)
    for some in by_shard.values():
        await _note(store, some)


async def _note(store: Store, selected: Sequence[Selected]) -> None:
    deletion = selected[0].deletion
    type = deletion.stream.partition("/")[0]
    note = await read_removed(store, type, deletion.shard)
    for each in selected:
        for event in each.events:
            note.positions[event.type] = max(event.position, note.positions.get(event.type, 0))
            if each.deletion.type == STORED_STATE_TYPE:
                note.outlived[event.type] = max(event.position, note.outlived.get(event.type, 0))
        note.first = min(note.first or each.deletion.position, each.deletion.position)
        note.last = max(note.last, each.deletion.position)
    # A store keeps the highest sequence, so a late write of the shard's former owner cannot take the note back.
    row = StoredSnapshot(_row_name(store, type, deletion.shard), note.last, 0, msgspec.msgpack.encode(note))
    await store.save_snapshot(row, keep=1)


def _row_name(store: Store, type: str, shard: int) -> str:
    """Return a name that the store routes to the shard's partition."""
    partitions = partition_count(store)
    names = (f"{_ROW_TYPE}/{type}-{shard}-{attempt}" for attempt in count())
    return next(name for name in names if shard_of(name, store.shards) % partitions == shard % partitions)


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
            has_lost_events = first >= deletion.sequence or page.kinds[0][0] not in (DELETED_TYPE, STORED_STATE_TYPE)
        if has_lost_events:
            found.append(Trimmed(deletion, page.more or page.sequences[-1] > deletion.sequence))
    return found
