"""Rebuilds past states quickly, for a reader who moves back and forth in one long history."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import suppress
from typing import Any, Final

from actorkit.journal.protocols import Store, StoredSnapshot
from actorkit.journal.removal import newest_origin
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.origins import ORIGIN_NAMES
from actorkit.persistence.recovery import Recovery
from actorkit.persistence.snapshots import encode_snapshot, encode_state, event_digest, restore_state

__all__ = ["Replayer"]

_PAGE_EVENTS: Final = 2_500
_CHECKPOINT_MAX_BYTES: Final = 1 << 17
"""Checking that a larger state survives encoding takes longer than replaying many pages."""
_CACHE_MAX_BYTES: Final = 16 << 20
_ENTRY_BYTES: Final = 500


class Replayer:
    """Replays entities from stored snapshots, and from checkpoints that it keeps in at most 16 MiB of memory.

    A checkpoint is a snapshot that is never stored. Like one, it is ignored unless it matches the journal and the code.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._checkpoints: OrderedDict[tuple[str, int], StoredSnapshot] = OrderedDict()
        self._bytes = 0

    async def state_at(self, entity_type: EntityType, stream: str, version: int) -> Any:
        """A new state object with the events up to ``version``. Raises ``EventError`` and ``JournalError``."""
        store, replay = self._store, await self._start(entity_type, stream, version)
        is_small = True
        while replay.sequence < version:
            limit = min(_PAGE_EVENTS - replay.sequence % _PAGE_EVENTS, version - replay.sequence)
            page = await store.read_events(stream, after=replay.sequence, limit=limit)
            if not page.sequences:
                break
            if page.sequences[0] > replay.sequence + 1 and page.kinds[0][0] in ORIGIN_NAMES:
                # Retention has removed the events before this one, which replaces the state.
                replay.sequence = page.sequences[0] - 1
                continue
            replay.fold(entity_type, stream, page)
            if is_small and replay.sequence % _PAGE_EVENTS == 0:
                is_small = await self._keep(entity_type, stream, replay)
            await asyncio.sleep(0)
        return replay.state

    async def _start(self, entity_type: EntityType, stream: str, version: int) -> Recovery:
        kept = [each for (name, sequence), each in self._checkpoints.items() if name == stream and sequence <= version]
        candidates = [*await self._store.load_snapshots(stream, max_sequence=version), *kept]
        origin = await newest_origin(self._store, stream, version, None)
        for snapshot in sorted(
            (each for each in candidates if each.sequence >= origin), key=lambda each: -each.sequence
        ):
            event = await self._store.read_stream(stream, after=snapshot.sequence - 1, limit=1)
            state = restore_state(entity_type, snapshot, event[0] if event else None)
            if not isinstance(state, str):
                return Recovery(state, snapshot.sequence)
        return Recovery(entity_type.new_state(), max(origin - 1, 0))

    async def _keep(self, entity_type: EntityType, stream: str, replay: Recovery) -> bool:
        """Takes a checkpoint. Returns false if the state is too large for one, or does not survive encoding."""
        events = await self._store.read_stream(stream, after=replay.sequence - 1, limit=1)
        with suppress(Exception):  # comparing states runs the user's code
            if len(encode_state(replay.state)) <= _CHECKPOINT_MAX_BYTES:
                digest = event_digest(events[0])
                self._add(encode_snapshot(entity_type, stream, replay.sequence, replay.time_us, digest, replay.state))
                return True
        return False

    def _add(self, checkpoint: StoredSnapshot) -> None:
        key = checkpoint.stream, checkpoint.sequence
        self._bytes += _size(checkpoint) - _size(self._checkpoints.pop(key, None))
        self._checkpoints[key] = checkpoint
        while self._bytes > _CACHE_MAX_BYTES:
            self._bytes -= _size(self._checkpoints.popitem(last=False)[1])


def _size(checkpoint: StoredSnapshot | None) -> int:
    return 0 if checkpoint is None else len(checkpoint.payload) + _ENTRY_BYTES
