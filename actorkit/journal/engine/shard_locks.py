"""Lets batches of different shards run side by side, and those of one shard in the order of their calls."""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Self

from actorkit.journal.records import Append


class ShardLocks:
    """The locks of all shards. ``async with locks.of(batch)`` holds those that a batch appends to."""

    def __init__(self) -> None:
        self._claims: list[_Claim] = []

    def __len__(self) -> int:
        """The number of batches that hold their shards or wait for them."""
        return len(self._claims)

    def appends(self) -> Iterator[Append]:
        """Return the appends of those batches."""
        return (append for claim in self._claims for append in claim.batch)

    def of(self, batch: Sequence[Append]) -> _Claim:
        return _Claim(self._claims, batch)


class _Claim:
    """One batch's claim to its shards. It waits until every earlier claim to one of them has ended."""

    def __init__(self, claims: list[_Claim], batch: Sequence[Append]) -> None:
        self.batch = batch
        self.shards = {append.shard for append in batch}
        self._claims = claims
        self.ended: asyncio.Event | None = None

    async def __aenter__(self) -> Self:
        earlier = [claim for claim in self._claims if not claim.shards.isdisjoint(self.shards)]
        self._claims.append(self)
        try:
            for claim in earlier:
                if claim in self._claims:
                    claim.ended = claim.ended or asyncio.Event()
                    await claim.ended.wait()
        except BaseException:
            self._end()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        self._end()

    def _end(self) -> None:
        self._claims.remove(self)
        if self.ended is not None:
            self.ended.set()
