"""Reads from the journal what entities publish (a shell): of all of them, or of those that a shard's log names.

What entities publish while this runs wins by its newer stamp, so both may go on at the same time. A stream that cannot
be read is logged and left out; it never stops the others. So is an entity without events: asking for an id does not
make it one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import structlog

from actorkit.errors import EventError, JournalCorrupt, JournalError
from actorkit.ids import PersistenceId, shard_of
from actorkit.journal.protocols import Store
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.history import read_past
from actorkit.persistence.published import Shown

__all__ = ["JournalReader"]

_log = structlog.get_logger("actorkit.readmodel")
_STREAMS_AT_ONCE: Final = 1_000
_RECORDS_AT_ONCE: Final = 1_000


class JournalReader:
    """Reads for those types that publish anything."""

    def __init__(
        self,
        store: Store,
        types: Mapping[str, EntityType],
        *,
        page_events: int,
        publish: Callable[[int, str, str, str, int, Shown | None], None],
    ) -> None:
        """``publish(shard, type, view, id, sequence, shown)`` takes what was read; ``types`` by name, and may grow."""
        self._store = store
        self._types = types
        self._page_events = page_events
        self._publish = publish

    async def read_streams(self, where: Callable[[str], bool]) -> int:
        """Reads those entities that ``where`` says. Returns how many there are."""
        read = 0
        for name in list(self._types):
            after = ""
            while True:
                streams = await self._store.streams(name, after=after, limit=_STREAMS_AT_ONCE)
                for stream in filter(where, streams):
                    read += await self.read_stream(stream)
                if len(streams) < _STREAMS_AT_ONCE:
                    break
                after = streams[-1]
        return read

    async def read_log(self, shard: int, *, after: int) -> None:
        """Reads the entities that the shard's log names after a position."""
        while True:
            records = await self._store.read_log(shard, after=after, limit=_RECORDS_AT_ONCE)
            for stream in dict.fromkeys(record.stream for record in records if record.sequence):
                await self.read_stream(stream)
            if len(records) < _RECORDS_AT_ONCE:
                return
            after = records[-1].position

    async def read_stream(self, stream: str) -> bool:
        """Reads one entity. Returns whether there is something to show."""
        pid = PersistenceId.parse(stream)
        entity_type = self._types.get(pid.type)
        if entity_type is None:
            return False
        try:
            past, actor = await read_past(self._store, entity_type, stream, page_events=self._page_events)
        except (EventError, JournalCorrupt) as error:
            _log.error("readmodel.stream_skipped", stream=stream, why=str(error))
            return False
        except JournalError:
            raise
        except Exception as error:  # noqa: BLE001 - its constructor fails: its author's mistake
            _log.error("readmodel.stream_skipped", stream=stream, exc_info=error)
            return False
        if past.version == 0:
            # Nothing but the outcome of a command without events is stored.
            return False
        for name, view in entity_type.published.items():
            try:
                shown = None if past.is_deleted else view.shown(actor)
            except Exception as error:  # noqa: BLE001 - its author's mistake
                _log.error("readmodel.stream_skipped", stream=stream, view=name, exc_info=error)
                continue
            self._publish(shard_of(stream, self._store.shards), pid.type, name, pid.id, past.version, shown)
        return True
