"""A slow journal, and callers that use many idempotency keys."""

import asyncio
from collections import Counter

from tests.persistence.kit import ScriptedJournal


class SlowJournal(ScriptedJournal):
    """Counts its calls. A read sees the journal as it was when the read began."""

    def __init__(self, inner=None, pause=lambda: 0.001):
        super().__init__(inner)
        self.calls, self.pause = Counter(), pause

    async def _read(self, method, *arguments, **how):
        self.calls[method] += 1
        found = await getattr(self.inner, method)(*arguments, **how)
        await asyncio.sleep(self.pause())
        await self._reading()
        return found

    async def append(self, batch):
        self.calls["append"] += 1
        await asyncio.sleep(self.pause())
        return await super().append(batch)

    async def find_keys(self, asked):
        return await self._read("find_keys", asked)

    async def read_fingerprints(self, cursors, **how):
        return await self._read("read_fingerprints", cursors, **how)

    async def find_key(self, *arguments, **how):
        return await self._read("find_key", *arguments, **how)

    async def count_keys(self, *arguments, **how):
        return await self._read("count_keys", *arguments, **how)

    async def skim_events(self, *arguments, **how):
        return await self._read("skim_events", *arguments, **how)

    async def read_stream(self, *arguments, **how):
        return await self._read("read_stream", *arguments, **how)

    async def unacknowledged(self, settlements):
        return await self._read("unacknowledged", settlements)


def put(account, key, amount=1):
    return account.put.options(idempotency_key=key)(amount)


async def put_all(accounts, keys, callers=200):
    """Puts once under each key, with this many callers. Returns the replies by key."""
    replies, left = {}, iter(keys)

    async def caller():
        for key in left:
            replies[key] = await put(accounts[key % len(accounts)], f"k{key}")

    await asyncio.gather(*(caller() for _ in range(callers)))
    return replies
