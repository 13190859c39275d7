"""Makes snapshots, and stores them beside the traffic (a shell): one at a time, never in the way of commands.

Snapshots are expendable, so everything here may fail: it is counted and logged, and nobody waits for it. Only a failure
after which the journal cannot be relied on goes on to ``fatal``, like one of an append.

What is wrong with one snapshot is mostly wrong with all of an entity type: that is said once.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Final

import structlog

from actorkit.errors import JournalError, JournalFailed
from actorkit.journal.protocols import SnapshotStore, StoredSnapshot
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.snapshots import OTHER_CODE, encode_snapshot

__all__ = ["SnapshotWriter"]

_SAID_MAX: Final = 1_000
"""Kinds of faults that are logged in the life of a process."""
_PAUSE_TIMES: Final = 10
_PAUSE_MAX_S: Final = 0.5
"""The pause after a snapshot where no other entity's waits: a multiple of the time that it took, up to a limit. A busy
entity would otherwise have one stored all the time, and in SQLite its own appends wait for that."""

_log = structlog.get_logger("actorkit.persistence")


class SnapshotWriter:
    """Holds at most one waiting snapshot for each stream: a newer one replaces it."""

    def __init__(
        self, store: SnapshotStore, *, keep: int, waiting_max: int, fatal: Callable[[JournalFailed], None]
    ) -> None:
        self._store = store
        self._fatal = fatal
        self._keep = keep
        self._waiting_max = waiting_max
        self._waiting: OrderedDict[str, StoredSnapshot] = OrderedDict()
        self._task: asyncio.Task[None] | None = None
        self._saving = ""
        """The stream whose snapshot is being stored."""
        self._is_discarded = False
        self._said: set[tuple[str, str]] = set()
        self.saved = 0
        self.failed = 0

    def make(
        self, entity_type: EntityType, stream: str, sequence: int, time_us: int, event: bytes, state: Any
    ) -> StoredSnapshot | None:
        """Makes a snapshot, as ``encode_snapshot`` does; ``None`` where that cannot be, which costs a slower recovery
        and never a command."""
        try:
            return encode_snapshot(entity_type, stream, sequence, time_us, event, state)
        except Exception as error:  # noqa: BLE001 - states hold whatever their authors put into them
            why = str(error) or repr(error)
            # The name of the field; what it holds differs from entity to entity.
            if self._is_new(entity_type, why.partition(" is ")[0]):
                _log.warning("entity.no_snapshot", entity=stream, why=f"{entity_type.state.__qualname__}: {why}")
            return None

    def ignored(self, entity_type: EntityType, stream: str, sequence: int, why: str) -> None:
        """Logs that a stored snapshot was not used."""
        if why != OTHER_CODE or self._is_new(entity_type, why):
            _log.warning("entity.snapshot_ignored", entity=stream, sequence=sequence, why=why)

    def _is_new(self, entity_type: EntityType, fault: str) -> bool:
        known = len(self._said)
        if known < _SAID_MAX:
            self._said.add((entity_type.name, fault))
        return len(self._said) > known

    def save(self, snapshot: StoredSnapshot) -> None:
        """Takes a snapshot whose event is durable."""
        self._waiting[snapshot.stream] = snapshot
        if len(self._waiting) > self._waiting_max:
            self._waiting.popitem(last=False)
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._save_all(), name="actorkit.snapshots")

    def discard(self, stream: str) -> None:
        """Keeps the snapshots that were taken so far from outliving the deletion of their entity."""
        self._waiting.pop(stream, None)
        self._is_discarded |= stream == self._saving

    async def close(self) -> None:
        """Ends at once; what waits is dropped."""
        self._waiting.clear()
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _save(self, snapshot: StoredSnapshot) -> None:
        self._saving, self._is_discarded = snapshot.stream, False
        try:
            await self._store.save_snapshot(snapshot, keep=self._keep)
        finally:
            self._saving = ""
        if self._is_discarded:
            await self._store.delete_snapshots(snapshot.stream)

    async def _save_all(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            while self._waiting:
                stream, snapshot = self._waiting.popitem(last=False)
                begun_s = loop.time()
                try:
                    await self._save(snapshot)
                    self.saved += 1
                except JournalFailed as error:
                    self.failed += 1
                    self._waiting.clear()
                    self._fatal(error)
                except JournalError as error:
                    self.failed += 1
                    _log.warning("snapshot.not_saved", stream=stream, sequence=snapshot.sequence, why=str(error))
                if self._waiting.keys() <= {stream}:
                    await asyncio.sleep(min(_PAUSE_TIMES * (loop.time() - begun_s), _PAUSE_MAX_S))
        finally:
            self._task = None
