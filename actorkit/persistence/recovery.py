"""Recovery: snapshot plus tail gives the state that all events give.

It reads through the store's protocol and nothing else; the same function serves activation, ``state_at`` and settling
after a failed append. It starts at the newest deletion or checkpoint, unless a snapshot is at hand, and never
reads the archive for events before that one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import msgspec

from actorkit.errors import ConfigurationError, EventError, JournalCorrupt
from actorkit.journal.archive.loading import recent_events_only
from actorkit.journal.protocols import EventPage, Store
from actorkit.journal.removal import newest_origin
from actorkit.persistence.declaration import EntityType
from actorkit.persistence.snapshots import restore_state
from actorkit.persistence.stream_starts import DELETED, STREAM_START_NAMES

__all__ = ["Recovery", "recover"]


class Recovery(msgspec.Struct):
    """A state as the journal gives it, and how it was come by."""

    state: Any
    sequence: int = 0
    time_us: int = 0
    events_read: int = 0
    from_snapshot: int = 0
    """The sequence of the snapshot that was used; 0: none."""
    ignored: list[tuple[int, str]] = []
    """Snapshots that were not used, by sequence, and why."""
    size_bytes: int = 0
    """The stored size of the snapshot and the events after it."""
    is_deleted: bool = False
    """True if the last event is a deletion."""

    def fold(self, entity_type: EntityType, stream: str, page: EventPage) -> None:
        """Goes on with the events of a page."""
        if page.sequences:
            applied = entity_type.fold_page(self.state, stream, page, self.sequence)
            self.is_deleted = page.kinds[-1][0] == DELETED.type
            self.sequence, self.time_us = page.sequences[-1], page.time_us
            self.events_read += applied
            self.size_bytes += sum(map(len, page.payloads[-applied:]))


async def recover(
    store: Store,
    entity_type: EntityType,
    stream: str,
    *,
    page_events: int,
    max_sequence: int | None = None,
    max_time_us: int | None = None,
) -> Recovery:
    """The state of a stream: now, or after its last event not later than the given sequence and time.

    Raises ``EventError`` for an event that cannot be used, ``JournalCorrupt`` for a gap, ``ConfigurationError`` for a
    past that retention has removed, and what reading raises.
    """
    recovery = await _start(store, entity_type, stream, max_sequence, max_time_us)

    async def skip_to_origin() -> bool:
        origin = await newest_origin(store, stream, max_sequence, max_time_us)
        if origin <= recovery.sequence + 1:
            return False
        recovery.state, recovery.sequence, recovery.size_bytes = entity_type.new_state(), origin - 1, 0
        return True

    replay = partial(_replay, store, entity_type, stream, recovery, page_events, max_sequence, max_time_us)
    try:
        await replay(None if recovery.sequence else skip_to_origin)
    except (EventError, JournalCorrupt):
        # Events before an origin may be unreadable, and retention may be removing them.
        if not await skip_to_origin():
            if max_sequence is not None or max_time_us is not None:
                await _check_not_removed(store, stream, max_sequence)
            raise
        await replay(None)
    if max_time_us is not None and not recovery.sequence:
        await _check_not_removed(store, stream, None)
    return recovery


async def _check_not_removed(store: Store, stream: str, version: int | None) -> None:
    """Raises ``ConfigurationError`` if retention has removed the first events. Call it when a past is out of reach."""
    if origin := await newest_origin(store, stream, None, None):
        first = await store.read_stream(stream, after=0, limit=1)
        if first and first[0].sequence > 1:
            known = first[0].sequence if first[0].type in STREAM_START_NAMES else origin
            if version is None or version < known:
                raise _removed(stream, version, known)


def _removed(stream: str, version: int | None, known: int) -> ConfigurationError:
    what = "the earliest events" if version is None else f"version {version}"
    return ConfigurationError(f"Retention has removed {what} of {stream}. Ask for version {known} or a later one.")


async def _replay(
    store: Store,
    entity_type: EntityType,
    stream: str,
    recovery: Recovery,
    page_events: int,
    max_sequence: int | None,
    max_time_us: int | None,
    skip_to_origin: Callable[[], Awaitable[bool]] | None,
) -> None:
    """Applies the events after ``recovery``. Only a long or archived stream is worth the search for an origin."""
    ahead: dict[int, asyncio.Future[EventPage]] = {}
    """Reads that are under way, by the sequence after which they begin."""

    def read(after: int) -> Coroutine[Any, Any, EventPage]:
        limit = page_events if max_sequence is None else min(page_events, max_sequence - after)
        return store.read_events(stream, after=after, limit=limit)

    if skip_to_origin is not None:
        with recent_events_only():
            first = await read(0)
        has_holes = bool(first.sequences) and first.sequences[-1] != len(first.sequences)
        has_skipped = (first.more or has_holes) and await skip_to_origin()
        if not has_skipped and not has_holes:
            ahead[0] = asyncio.get_running_loop().create_future()
            ahead[0].set_result(first)
    try:
        while (page := await (ahead.pop(recovery.sequence, None) or read(recovery.sequence))).sequences:
            if (
                max_sequence is not None
                and page.sequences[0] > recovery.sequence + 1
                and page.kinds[0][0] in STREAM_START_NAMES
            ):
                if page.sequences[0] > max_sequence:
                    raise _removed(stream, max_sequence, page.sequences[0])
                recovery.sequence = page.sequences[0] - 1
                continue
            if max_time_us is not None and page.time_us > max_time_us:
                # Times never decrease, so the last page is found by halving.
                page_events = len(page.sequences) // 2
                continue
            if not page.more:
                recovery.fold(entity_type, stream, page)
                break
            # Two pages are read while this one is folded, which blocks the loop. Where the second begins follows from
            # there being no gaps; it is given up where the first turns out shorter.
            last = page.sequences[-1]
            wanted = (last, last + page_events) if len(page.sequences) == page_events else (last,)
            for after in ahead.keys() - wanted:
                ahead.pop(after).cancel()
            ahead |= {after: asyncio.create_task(read(after)) for after in wanted if after not in ahead}
            await asyncio.sleep(0)
            recovery.fold(entity_type, stream, page)
    finally:
        for task in ahead.values():
            task.cancel()
        await asyncio.gather(*ahead.values(), return_exceptions=True)


async def _start(
    store: Store, entity_type: EntityType, stream: str, max_sequence: int | None, max_time_us: int | None
) -> Recovery:
    """The newest usable snapshot, or the empty state."""
    ignored: list[tuple[int, str]] = []
    for stored in await store.load_snapshots(stream, max_sequence=max_sequence, max_time_us=max_time_us):
        with recent_events_only():
            event = await store.read_stream(stream, after=stored.sequence - 1, limit=1)
        if event and event[0].sequence != stored.sequence:
            if await newest_origin(store, stream, max_sequence, max_time_us) > stored.sequence:
                break
            event = await store.read_stream(stream, after=stored.sequence - 1, limit=1)
        state = restore_state(entity_type, stored, event[0] if event else None)
        if not isinstance(state, str):
            return Recovery(state, stored.sequence, stored.time_us, 1, stored.sequence, ignored, len(stored.payload))
        ignored.append((stored.sequence, state))
    return Recovery(entity_type.new_state(), ignored=ignored)
