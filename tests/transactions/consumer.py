"""A consumer that merges the logs of all shards."""

from actorkit.errors import JournalUnavailable
from actorkit.persistence.records import decode_metadata
from actorkit.projection.logs.cursors import Cursor
from actorkit.projection.logs.transactions import TransactionMerger


class Consumer:
    """Keeps cursors like a projector. After ``restart`` it knows nothing else."""

    def __init__(self, store, records_max):
        self.store, self.records_max, self.batches = store, records_max, []
        self.cursors = dict.fromkeys(range(store.shards), Cursor(0))
        self.restart()

    def restart(self):
        self.cursors = {s: Cursor.parse(at.position, at.digest_column, at.mover("")) for s, at in self.cursors.items()}
        self.reader = TransactionMerger(self.store, self.cursors, self.records_max)

    async def step(self, fails_at=None):
        """Consume a batch, up to the event that ``fails_at`` chooses. Return whether a cursor has moved."""
        try:
            batch = await self.reader.next(self.cursors)
        except JournalUnavailable:
            self.restart()
            return True
        ends = {s: at for s, at in self.reader.ends().items() if at.position > self.cursors[s].position}
        if fails := bool(fails_at and batch.events):
            batch, ends = batch.before(fails_at(batch.events)), {}
        moved = {record.shard: Cursor.at(record) for record in batch.records} | ends
        ahead = batch.ahead(self.cursors, moved)
        self.cursors = self.cursors | moved
        self.cursors[0] = self.cursors[0]._replace(ahead=ahead)
        self.batches.append([each for each in batch.events if each.sequence])
        if fails:
            self.restart()
        return bool(moved)

    async def finish(self):
        while await self.step() or await self.step():
            pass
        return self.seen

    @property
    def seen(self):
        return [identity(event) for batch in self.batches for event in batch]


def identity(event):
    return int(decode_metadata(event.metadata).command_id.lstrip("tx:c")), event.stream, event.sequence


async def stored(store):
    return [each for shard in range(store.shards) for each in await store.read_log(shard, after=0, limit=1 << 30)]
