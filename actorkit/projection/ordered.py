"""Runs a projection with ``ordered=True``: one process consumes all shards, and all cursors move together."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.journal.protocols import Recorded
from actorkit.projection.causal import CausalReader
from actorkit.projection.deletions import forget_deleted
from actorkit.projection.events import FailedEvent
from actorkit.projection.letters import Letter
from actorkit.projection.projector import Projector
from actorkit.projection.reading import BrokenLog, Cursor, Page

__all__ = ["OrderedProjector"]

_BLOCKED_S: Final = 0.25
"""The interval at which a projection that a dead letter has stopped looks at that letter."""


class OrderedProjector(Projector):
    """The cursors stay before an event that fails, because any later event may be its effect."""

    _merged: CausalReader

    def _shards(self) -> Sequence[int]:
        """The node that serves shard 0 does the work. If two processes try, one of them wins each batch."""
        return range(self._source.store.shards) if 0 in self._source.shards() else ()

    async def _retry_letters(self) -> None:
        """``_advance`` retries the failed event, which is still ahead of the cursors."""

    async def _advance(self) -> bool:
        shards = self._shards()
        self._own = set(shards)
        if not shards:
            self._is_stale = True
            return False
        if self._is_stale:
            async with self._progress.engine.connect() as db:
                is_blocked = self._is_blocked(await self._letters.read(db))
            if is_blocked:
                await asyncio.sleep(_BLOCKED_S)
                return False
            self._is_stale = False
            self._cursors = await self._progress.load(shards)
            self._merged = CausalReader(self._source.store, self._cursors, self._settings.events_max)
        try:
            records = await self._merged.next()
        except BrokenLog as broken:
            if broken.reason == "gap":
                # The reader may be ahead of the stored cursor, and only that one can stop the projection.
                broken.cursor = self._cursors[broken.shard]
            raise
        self._begins(records[:1])
        pages: list[Page] = []
        if records or self._passed():
            async with self._progress.writing() as db:
                pages = await self._apply(db, records)
        self._moved(pages)
        self._is_stale |= sum(len(page.records) for page in pages) < len(records) or bool(self._passed())
        return len(records) == self._settings.events_max

    def _passed(self) -> dict[int, Cursor]:
        """The cursors that are ahead of the stored ones once the whole batch is consumed."""
        return {shard: at for shard, at in self._merged.ends().items() if at.position > self._cursors[shard].position}

    def _is_blocked(self, letters: Sequence[Letter]) -> bool:
        return not all(map(self._letters.is_due, letters))

    async def _apply(self, db: AsyncConnection, records: list[Recorded]) -> list[Page]:
        """Applies the records up to the first that fails, and moves the cursors past them."""
        await self._progress.lock(db, 0)
        state, letters = await self._progress.state(db), await self._letters.read(db)
        positions = {shard: cursor.position for shard, cursor in self._cursors.items()}
        if state is None or self._is_blocked(letters) or await self._progress.positions(db) != positions:
            return []
        self._letters.handled_anywhere(state.events)
        dropped = {(each.stream, each.sequence) for each in letters if each.state == "drop"}
        batch = self._letters.sort([each for each in records if (each.stream, each.sequence) not in dropped], ())
        failure = next(iter(batch.foreign.values()), None)
        wanted = batch.wanted
        if failure is not None:
            wanted = self._letters.sort(_before(records, failure), ()).wanted
            wanted = [each for each in wanted if (each.stream, each.sequence) not in dropped]
        failure = next(iter((await self._output.take(db, wanted)).values()), failure)
        consumed = _before(records, failure)
        await self._settle(db, letters, consumed, failure)
        await forget_deleted(db, self._output, consumed)
        by_shard: dict[int, list[Recorded]] = {}
        for record in consumed:
            by_shard.setdefault(record.shard, []).append(record)
        lasts = {shard: Cursor.at(some[-1]) for shard, some in by_shard.items()}
        if failure is None:
            lasts |= self._passed()
        pages = [Page(shard, self._cursors[shard], last, by_shard.get(shard, [])) for shard, last in lasts.items()]
        return await self._move(db, pages) if pages else []

    async def _settle(
        self, db: AsyncConnection, letters: Sequence[Letter], consumed: Sequence[Recorded], failure: FailedEvent | None
    ) -> None:
        """Resolves the letters whose events were consumed. A failure replaces the letter that was being retried."""
        passed = {(each.stream, each.sequence) for each in consumed} if letters else set[tuple[str, int]]()
        is_new = failure is not None
        for letter in letters:
            event = letter.stream, letter.sequence
            if failure is not None and event == (failure.record.stream, failure.record.sequence):
                await self._letters.settle(db, letter, failure)
                is_new = False
            elif event in passed or (failure is not None and letter.state != "drop"):
                await self._letters.settle(db, letter, None)
        if failure is not None and is_new:
            await self._letters.add(db, [failure])


def _before(records: list[Recorded], failure: FailedEvent | None) -> list[Recorded]:
    return records if failure is None else records[: records.index(failure.record)]
