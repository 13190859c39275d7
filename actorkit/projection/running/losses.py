"""Stops a reader that would pass events which retention has removed, until an operator accepts the loss.

Retention waits for no reader. Say that a sink is paused for longer than ``keep``, and an order is paid
meanwhile. The sink then finds a gap in place of the payment, and stops before that gap. It stores the journal's
heads of that moment. ``admin.accept_loss`` turns them into the positions up to which removed events are passed.

A new reader begins with such positions. A new version does not, because readers have seen those events.
"""

from collections.abc import Mapping, Sequence

from actorkit.journal.protocols import Store
from actorkit.journal.records import STORED_STATE_TYPE
from actorkit.journal.removal import gaps_in
from actorkit.persistence.extension.stream_starts import Deleted
from actorkit.projection.database.kept import EVENTS_REMOVED, Accepted
from actorkit.projection.database.progress import Progress
from actorkit.projection.logs.cursors import BrokenLog, Cursor
from actorkit.projection.logs.reading import Page
from actorkit.projection.outputs import Output
from actorkit.sharding.retention.removed_events import read_removed, trimmed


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
        """Raises ``BrokenLog`` if an event that the reader needs is gone. ``cursors`` are the stored ones."""
        if not self._output.may_miss_events:
            return
        for type in sorted(self._output.expiring & self._output.sources.types.keys()):
            for page in pages:
                if not is_built:
                    # An earlier process may have passed the hole.
                    self._holes_after[page.shard] = 0
                elif _has_holes(page):
                    self._holes_after.setdefault(page.shard, page.after.position)
                position = await self._last_missed(type, page)
                if position and position > await self._excused_until(page.shard):
                    text = f"retention has removed events of {type} that it has not read"
                    raise BrokenLog(EVENTS_REMOVED, page.shard, cursors[page.shard], text)

    async def _last_missed(self, type: str, page: Page) -> int:
        """Returns the position of the last removed event that the reader lacks, or of its deletion, or 0."""
        if page.shard not in self._holes_after:
            return 0
        prefix = f"{type}/"
        starts = {STORED_STATE_TYPE}
        if not self._output.deletes_rows:
            starts.add(Deleted.event_name)
        deletions = [each for each in page.records if each.type in starts and each.stream.startswith(prefix)]
        if not deletions and not _has_holes(page):
            return 0
        note = await read_removed(self._store, type, page.shard)
        missed = [0]
        if _has_holes(page):
            handled = self._output.sources.names
            positions = note.outlived if self._output.deletes_rows else note.positions
            missed += [at for name, at in positions.items() if prefix + name in handled and at > page.after.position]
        unnoted = await trimmed(
            self._store, [each for each in deletions if not note.first <= each.position <= note.last]
        )
        if unnoted:
            last = unnoted[-1].deletion.position
            gaps = await gaps_in(self._store, {page.shard: (self._holes_after[page.shard], last)})
            if gaps.all:
                missed.append(last)
        return max(missed)

    async def _excused_until(self, shard: int) -> int:
        """Returns the position up to which a loss is accepted, or another version has rows to take over."""
        async with self._progress.engine.connect() as db:
            position = Accepted.among(await self._progress.events(db)).positions.get(shard, 0)
            if self._output.kept_rows is not None:
                position = max(position, await self._output.kept_rows.furthest(db, shard))
        return position


def _has_holes(page: Page) -> bool:
    return len(page.records) < page.last.position - page.after.position
