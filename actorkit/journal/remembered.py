"""The cache of shards and streams that a SQL engine's appender keeps between batches, to save look-ups."""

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
    """A stream's cached row id (0 if it has no row yet) and sequence. Valid while ``state`` equals its shard's."""

    name: str
    id: int
    sequence: int
    state: int


def forget_oldest(streams: dict[str, KnownStream], most: int) -> None:
    """Evict the streams that were looked up longest ago, until at most ``most`` are cached."""
    for name in list(islice(streams, max(0, len(streams) - most))):
        del streams[name]
