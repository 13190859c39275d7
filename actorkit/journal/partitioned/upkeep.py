"""A node's background work for each partition: probing it, and sweeping the notes of the node's shards."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

import structlog

from actorkit.errors import JournalError
from actorkit.journal.notes import Note
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore

_log = structlog.get_logger("actorkit.journal")

_PROBE_S: Final = 0.5
_SWEEP_S: Final = 2.0
_YOUNG_US: Final = 1_000_000
"""Younger notes stay. Their mark would overtake messages on their way, which must then be looked up at the sender."""


async def keep_probing(partition: Partition) -> None:
    """Run forever. Raises ``JournalFailed`` if any work on the partition has met that error."""
    while partition.failed is None:
        await asyncio.sleep(_PROBE_S)
        await partition.probe()
    raise partition.failed


async def keep_sweeping(
    router: PartitionedStore, served: Callable[[], Iterable[int]], wall_us: Callable[[], int]
) -> None:
    """Sweep the shards that this node has ``served`` every few seconds, except in stalled partitions."""
    now_us = 0

    def may_go(note: Note) -> bool:
        return not -_SWEEP_S * 1e6 < now_us - note.time_us < _YOUNG_US and not router.peer_of(note).is_stalled

    while True:
        await asyncio.sleep(_SWEEP_S)
        now_us, of_shard = wall_us(), router.partitions.of_shard
        try:
            await router.sweep([shard for shard in served() if not of_shard(shard).is_stalled], only=may_go)
        except JournalError as error:
            _log.warning("partition.not_swept", why=str(error))
