"""A journal in memory whose partitions can fail, for the tests of what operators see."""

import asyncio
from itertools import count

from actorkit._base.ids import shard_of
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.testing.forwarding import ForwardingStore

SHARDS = 4


class Database(ForwardingStore):
    fault = ""
    """One of "down", "frozen" and "no standby"."""
    fails_at = ""
    """The database goes down at the next call of this method."""

    async def open(self, shards, **options):
        if self.fault == "down":
            raise JournalUnavailable("Connection refused.")
        await self.inner.open(shards, **options)

    async def _forward(self, method, /, *args, **options):
        if method == self.fails_at:
            self.fault, self.fails_at = "down", ""
        while self.fault == "frozen":
            await asyncio.sleep(0.1)
        is_write = method == "append" or any(word in method for word in ("confirm", "acquire", "take_", "release_"))
        if self.fault == "down" or (self.fault == "no standby" and is_write):
            raise JournalUnavailable("Connection refused.")
        return await super()._forward(method, *args, **options)


def journal_of(partitions=2):
    databases = [Database(MemoryJournal()) for _ in range(partitions)]
    return PartitionedStore([Partition(n, each, f"db{n}") for n, each in enumerate(databases)]), databases


def id_in(partition, type, prefix="a", *, of=2):
    """An id whose entity lies in this partition."""
    return next(f"{prefix}{n}" for n in count() if shard_of(f"{type}/{prefix}{n}", SHARDS) % of == partition)
