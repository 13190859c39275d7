"""Computes published values by replaying entities from the journal.

Live entities can publish at the same time, because their newer values win by version. An entity whose events or code
are faulty is logged, counted and left out, because no retry can help. An entity that needs the archive is deferred, so
that an outage of the archive delays no other entity. An entity without events is not shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final

import structlog

from actorkit.errors import EventError, JournalCorrupt, JournalError
from actorkit.ids import PersistenceId, shard_of
from actorkit.journal.archive.files import SegmentUnreadable
from actorkit.journal.archive.log import NeedsArchive, without_archive
from actorkit.journal.listing import all_streams
from actorkit.journal.partitioned.bulkheads import in_partition
from actorkit.journal.parts import EventReader
from actorkit.journal.protocols import Store
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.history import read_past
from actorkit.persistence.published import Shown

__all__ = ["JournalReader"]

_log = structlog.get_logger("actorkit.readmodel")
_STREAMS_AT_ONCE: Final = 1_000
_RECORDS_AT_ONCE: Final = 1_000


class JournalReader:
    """Replays entities from the journal and publishes their values. It skips types without ``@published`` methods."""

    def __init__(
        self,
        store: Store,
        types: Mapping[str, EntityType],
        *,
        partition: int,
        page_events: int,
        publish: Callable[[int, str, str, str, int, Shown | None], None],
        defer: Callable[[str], None],
        skipped: Callable[[PersistenceId, str], None],
    ) -> None:
        """Create the reader of a partition. ``types`` maps names to entity types, and may grow later.

        ``publish(shard, type, view, id, sequence, shown)`` receives each computed value. ``defer(stream)`` is called
        for each entity that needs the archive. ``skipped(entity, view)`` is called for each value that cannot be
        computed.
        """
        self._store = store
        self._partition = partition
        self._types = types
        self._page_events = page_events
        self._publish = publish
        self._defer = defer
        self._skipped = skipped

    async def read_streams(self, where: Callable[[str], bool]) -> int:
        """Replay every entity whose stream name satisfies ``where``, and return how many were published or deferred.

        Deleted entities are included, because a view may still hold their values.
        """
        read = 0
        for name in list(self._types):
            after = ""
            while True:
                page = partial(all_streams, type=name, after=after, limit=_STREAMS_AT_ONCE)
                streams = await in_partition(self._store, self._partition, page)
                for stream in filter(where, streams):
                    read += await self._read_or_defer(stream)
                if len(streams) < _STREAMS_AT_ONCE:
                    break
                after = streams[-1]
        return read

    async def read_log(self, shard: int, *, after: int) -> None:
        """Replay the entities that have records in the shard's log after the position ``after``."""
        while True:
            records = await self._store.read_log(shard, after=after, limit=_RECORDS_AT_ONCE)
            for stream in dict.fromkeys(record.stream for record in records if record.sequence):
                await self._read_or_defer(stream)
            if len(records) < _RECORDS_AT_ONCE:
                return
            after = records[-1].position

    async def _read_or_defer(self, stream: str) -> bool:
        try:
            return await self.read_stream(stream, events=without_archive(self._store))
        except NeedsArchive:
            self._defer(stream)
            return True

    async def read_stream(self, stream: str, *, events: EventReader | None = None) -> bool:
        """Replay one entity and publish its values. Return ``False`` if it has no events or cannot be replayed.

        ``events`` replaces the store as the source of the events.
        """
        pid = PersistenceId.parse(stream)
        entity_type = self._types.get(pid.type)
        if entity_type is None:
            return False
        try:
            past, actor = await read_past(
                self._store, entity_type, stream, page_events=self._page_events, events=events
            )
        except (NeedsArchive, SegmentUnreadable):
            raise
        except (EventError, JournalCorrupt) as error:
            self._skip(pid, entity_type.published, why=str(error))
            return False
        except JournalError:
            raise
        except Exception as error:  # noqa: BLE001 - the entity's constructor may raise anything
            self._skip(pid, entity_type.published, exc_info=error)
            return False
        if past.version == 0:
            # The stream has only outcomes of commands that emitted no events.
            return False
        for name, view in entity_type.published.items():
            try:
                shown = None if past.is_deleted else view.shown(actor)
            except Exception as error:  # noqa: BLE001 - the published method may raise anything
                self._skip(pid, [name], view=name, exc_info=error)
                continue
            self._publish(shard_of(stream, self._store.shards), pid.type, name, pid.id, past.version, shown)
        return True

    def _skip(self, pid: PersistenceId, views: Iterable[str], **cause: object) -> None:
        _log.error("readmodel.stream_skipped", stream=str(pid), **cause)
        for view in views:
            self._skipped(pid, view)
