"""Decides which dead letters may hold back the writes of a token."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from actorkit.errors import JournalUnavailable
from actorkit.ids import PersistenceId
from actorkit.journal.protocols import Store
from actorkit.persistence.records import stamp_of
from actorkit.write_tokens import Scope

_LETTERS_MAX: Final = 32
_EVENTS_MAX: Final = 1_000


class LettersOfToken:
    """A letter counts if the token names its entity, or covers it and may be older than one of its waiting events.

    The journal is read once for each letter. Beyond the bounds on that work, every covered letter counts.
    """

    def __init__(self, store: Store, scope: Scope) -> None:
        self._store = store
        self._scope = scope
        self._is_unrelated: dict[str, bool] = {}

    async def among(self, waiting: Mapping[str, int]) -> dict[str, int]:
        """Takes the sequence of each letter by its stream. Returns the first letter that counts, or none."""
        for stream in filter(self._scope.covers, waiting):
            if stream not in self._is_unrelated and len(self._is_unrelated) < _LETTERS_MAX:
                self._is_unrelated[stream] = await self._is_older(stream, waiting[stream])
            if not self._is_unrelated.get(stream):
                return {stream: waiting[stream]}
        return {}

    async def _is_older(self, stream: str, sequence: int) -> bool:
        if self._scope.names(PersistenceId.parse(stream)):
            return False
        try:
            events = await self._store.read_stream(stream, after=sequence - 1, limit=_EVENTS_MAX)
        except JournalUnavailable:
            return False
        return 0 < len(events) < _EVENTS_MAX and 0 < stamp_of(events[-1].metadata) < self._scope.since
