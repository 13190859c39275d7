"""Keeps track of the events that a projection passes without a handler, because a later release may have one.

A release registers its handlers when it opens its projections, and other releases then leave those events to it. If
such an event was passed earlier, a mark in the state row lets the later release report that its rows are incomplete.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.journal.protocols import Recorded
from actorkit.persistence.stream_starts import Deleted
from actorkit.projection.event_sources import EventSource
from actorkit.projection.kept import SKIPPED
from actorkit.projection.letters import DeadLetters
from actorkit.projection.outputs import Output
from actorkit.projection.progress import Progress

_BUILT_IN: Final = "actorkit."


class SkippedEvents:
    """The kinds of event that this process has skipped. A handler for one of them would need a new version anyway."""

    def __init__(self, source: EventSource, progress: Progress, output: Output, letters: DeadLetters) -> None:
        self._source = source
        self._progress = progress
        self._sources = output.sources
        self._letters = letters
        self._names: set[str] = set()
        self._uncommitted: set[str] = set()

    def first_in_doubt(self, records: Iterable[Recorded]) -> Recorded | None:
        """Returns the first event for which a starting node may be about to register a handler."""
        if not self._source.starting_nodes():
            return None
        own = self._source.own_shards()
        return next((record for _, record in self._new(records) if record.shard not in own), None)

    async def note(self, db: AsyncConnection, records: Iterable[Recorded]) -> None:
        """Marks the skipped events that another release may have stored. Call ``committed`` after the transaction."""
        new = list(self._new(records))
        self._uncommitted = {name for name, _ in new}
        if not new:
            return
        unlisted = self._source.unlisted_shards()
        marks = {SKIPPED + name for name, record in new if record.shard in unlisted or self._is_unknown(record)}
        if marks:
            await self._progress.set_marks(db, marks, present=True)

    def committed(self) -> None:
        self._names |= self._uncommitted

    def forget(self) -> None:
        """Starts afresh after a rebuild, which has removed the marks."""
        self._names.clear()

    def _new(self, records: Iterable[Recorded]) -> Iterator[tuple[str, Recorded]]:
        wants = self._sources.wants
        for record in records:
            if wants(record) or not record.sequence or record.stream.startswith(_BUILT_IN):
                continue
            name = f"{record.stream.partition('/')[0]}/{record.type}"
            if name not in self._names and name not in self._letters.foreign:
                yield name, record

    def _is_unknown(self, record: Recorded) -> bool:
        type = self._sources.type_of(record)
        return type is not None and record.type not in type.codec.by_name and record.type != Deleted.event_name
