"""Listing the streams of a type, with or without the deleted ones."""

from __future__ import annotations

from typing import Final, NamedTuple, Protocol, cast

from actorkit.journal.protocols import Journal

__all__ = ["DELETED_TYPE", "ScannedStream", "ScanningStore", "all_streams", "live_streams", "scan_streams"]

DELETED_TYPE: Final = "actorkit.Deleted"
"""The type of the event that deletes an entity."""

_SCANNED_AT_ONCE: Final = 1_000


class ScannedStream(NamedTuple):
    """A stream, and what listings and cleanup need to know of it."""

    stream: str
    is_deleted: bool = False
    """True if its newest event is a deletion."""
    has_leftovers: bool = False
    """True if it is deleted or has no events, and the database has a record of it without a sequence."""


class ScanningStore(Protocol):
    """A store whose ``streams`` leaves out deleted streams, and that lists them here instead."""

    async def scan_streams(self, type: str, *, after: str, limit: int) -> list[ScannedStream]:
        """Returns up to ``limit`` streams of the type that sort after ``after``, ascending, including deleted ones."""
        ...


async def scan_streams(store: Journal, type: str, *, after: str, limit: int) -> list[ScannedStream]:
    """Scans any store. One without a scan of its own, or with an overridden ``streams``, gives only the names."""
    for cls in store.__class__.__mro__:
        if "scan_streams" in vars(cls):
            return await cast("ScanningStore", store).scan_streams(type, after=after, limit=limit)
        if "streams" in vars(cls):
            break
    return [ScannedStream(name) for name in await store.streams(type, after=after, limit=limit)]


async def all_streams(store: Journal, type: str, *, after: str, limit: int) -> list[str]:
    """Like ``Journal.streams``, but includes the deleted streams."""
    return [each.stream for each in await scan_streams(store, type, after=after, limit=limit)]


async def live_streams(store: ScanningStore, type: str, *, after: str, limit: int) -> list[str]:
    """Implements ``Journal.streams``. Each read is short, however many deleted streams lie between the live ones."""
    names: list[str] = []
    wanted = limit
    while len(names) < limit:
        page = await store.scan_streams(type, after=after, limit=wanted)
        names += [each.stream for each in page if not each.is_deleted]
        if len(page) < wanted:
            break
        after, wanted = page[-1].stream, _SCANNED_AT_ONCE
    return names[:limit]
