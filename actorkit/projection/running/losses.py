"""Stops a reader that would pass events which retention has removed, until an operator decides how it goes on.

Retention waits for no reader. Say that a sink is paused for longer than ``keep``, and an order is paid
meanwhile. The sink then finds a gap in place of the payment, and stops before that gap. It stores the journal's
heads of that moment. ``admin.accept_loss`` turns them into the positions up to which removed events are passed, and
``admin.carry_over`` into those up to which another version's rows replace them.

A new sink begins with such positions. A new table does not, because its rows would be wrong.
"""

from collections.abc import Collection, Mapping, Sequence

from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import STORED_STATE_TYPE
from actorkit.journal.removal import gaps_in
from actorkit.persistence.extension.stream_starts import Deleted
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.versions import EVENTS_REMOVED, Version
from actorkit.projection.logs.cursors import BrokenLog, Cursor
from actorkit.projection.logs.reading import Page
from actorkit.projection.outputs import Output
from actorkit.sharding.retention.removed_events import RemovedEvents, read_removed, trimmed


class Losses:
    """Examines the pages of one version of a projection."""

    def __init__(self, store: Store, progress: Progress, output: Output) -> None:
        self._store = store
        self._progress = progress
        self._output = output
        self._holes_after: dict[int, int] = {}
        """For each shard, the position before the first record that was missing since the reader last caught up."""

    def caught_up(self) -> None:
        self._holes_after.clear()

    async def check(self, pages: Sequence[Page], cursors: Mapping[int, Cursor], *, is_built: bool) -> None:
        """Raises ``BrokenLog`` if an event that the reader needs is gone. ``cursors`` are the stored ones.

        It asks the journal and not the classes, because taking ``keep`` off brings no event back.
        """
        if self._output.sources.follows_state:
            return
        for page in pages:
            if not is_built:
                # An earlier process may have passed the hole.
                self._holes_after[page.shard] = 0
            elif _has_holes(page):
                self._holes_after.setdefault(page.shard, page.after.position)
        pages = [page for page in pages if page.shard in self._holes_after]
        for type in sorted(self._output.sources.types):
            doubtful = [page for page in pages if _has_holes(page) or self._starts_in(page, type)]
            if not doubtful:
                continue
            notes = await read_removed(self._store, type, [page.shard for page in doubtful])
            for page in doubtful:
                position = await self._last_missed(type, page, notes[page.shard])
                if position:
                    await self._check_is_decided(type, page.shard, position, cursors[page.shard])

    def _starts_in(self, page: Page, type: str) -> list[Recorded]:
        """Returns the records before which retention may have removed events that the reader needs."""
        starts = {STORED_STATE_TYPE}
        if not self._output.deletes_rows:
            starts.add(Deleted.event_name)
        return [each for each in page.records if each.type in starts and each.stream.startswith(f"{type}/")]

    async def _last_missed(self, type: str, page: Page, note: RemovedEvents) -> int:
        """Returns the position of the last removed event that the reader lacks, or of its deletion, or 0."""
        missed = [0]
        if _has_holes(page) and (last := self._output.last_removed(type, note)) > page.after.position:
            missed.append(last)
        unnoted = await trimmed(self._store, [each for each in self._starts_in(page, type) if not note.covers(each)])
        if unnoted:
            last = unnoted[-1].deletion.position
            gaps = await gaps_in(self._store, {page.shard: (self._holes_after[page.shard], last)})
            if gaps.all:
                missed.append(last)
        return max(missed)

    async def _check_is_decided(self, type: str, shard: int, position: int, cursor: Cursor) -> None:
        text = f"retention has removed events of {type} that it has not read"
        async with self._progress.engine.connect() as db:
            stored = await self._progress.stored(db)
            if stored is None or stored.accepted.covers(shard, position):
                return
            if self._output.carried_rows is not None and stored.carried.covers(shard, position):
                if await self._output.carried_rows.position_of_source(db, stored, shard) >= position:
                    return
                text += f", and version {stored.carried_from} lacks them too or has read events that a restore has lost"
        raise BrokenLog(EVENTS_REMOVED, shard, cursor, text)


async def types_with_losses(
    store: Store, output: Output, stored: Version | None, positions: Mapping[int, int]
) -> Collection[str]:
    """Returns the entity types for which a version at these positions would stop, as far as the notes tell."""
    types: set[str] = set()
    for type in output.sources.types:
        for shard, note in (await read_removed(store, type, range(store.shards))).items():
            last = output.last_removed(type, note)
            is_decided = stored is not None and (stored.accepted | stored.carried).covers(shard, last)
            if last > positions.get(shard, 0) and not is_decided:
                types.add(type)
    return sorted(types)


def _has_holes(page: Page) -> bool:
    return len(page.records) < page.last.position - page.after.position
