"""An appender's memory of shards and streams between batches, so that it need not look them up each time."""

from __future__ import annotations

from itertools import islice

import msgspec

__all__ = ["KnownShard", "KnownStream", "forget_oldest"]


class KnownShard(msgspec.Struct, gc=False):
    """A shard as it was seen last. ``state`` changes when somebody else has changed it."""

    epoch: int
    head: int
    state: int


class KnownStream(msgspec.Struct, gc=False):
    """A stream's number (0: it has none yet) and sequence, true while its shard is in this state."""

    name: str
    id: int
    sequence: int
    state: int


def forget_oldest(streams: dict[str, KnownStream], most: int) -> None:
    """Forgets the streams that were looked up longest ago: they are looked up again when needed."""
    for name in list(islice(streams, max(0, len(streams) - most))):
        del streams[name]
