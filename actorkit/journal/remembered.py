"""The cache in which a SQL engine's appender keeps shards and streams between batches. It saves look-ups."""

from __future__ import annotations

from itertools import islice

import msgspec

__all__ = ["KnownShard", "KnownStream", "forget_oldest"]


class KnownShard(msgspec.Struct, gc=False):
    """A shard's cached epoch and last position. ``state`` changes whenever another writer has changed the shard."""

    epoch: int
    head: int
    state: int


class KnownStream(msgspec.Struct, gc=False):
    """A stream's cached row id and sequence. The id is 0 if the stream has no row yet.

    The entry is valid while ``state`` equals the ``state`` of the stream's ``KnownShard``.
    """

    name: str
    id: int
    sequence: int
    state: int


def forget_oldest(streams: dict[str, KnownStream], most: int) -> None:
    """Evict the streams that were looked up longest ago, until at most ``most`` are cached."""
    if len(streams) > most:
        # Evict in advance, because finding a dict's first entry takes a scan of all that were deleted before it.
        for name in list(islice(streams, len(streams) - most + most // 128)):
            del streams[name]
