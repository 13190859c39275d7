"""A journal with latency, for tests on virtual time."""

import asyncio

from actorkit.journal.memory import MemoryJournal

COMMIT_S = 0.005


class SlowJournal(MemoryJournal):
    """A commit takes time. The entities in ``stalled`` cannot be activated until their event is set."""

    def __init__(self):
        super().__init__()
        self.commit_s = COMMIT_S
        self.stalled = {}

    async def append(self, batch):
        await asyncio.sleep(self.commit_s)
        return await super().append(batch)

    async def read_starts(self, streams, **options):
        for stream in streams:
            if stream in self.stalled:
                await self.stalled[stream].wait()
        return await super().read_starts(streams, **options)
