"""Batched reads of idempotency keys: all entities of a node look up their keys through one ``KeyReads``.

Keys that are requested during one read are collected for the next read, as appends are in group commit. So many keys
share a read, whether one entity has a thousand waiting calls or a thousand entities have one each.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, Protocol

from actorkit.errors import JournalError
from actorkit.journal.partitioned.groups import PerPartition
from actorkit.journal.parts import parts_of
from actorkit.journal.protocols import Store
from actorkit.journal.records import UNDECIDED, AskedKey

_KEYS_AT_ONCE: Final = 512
_READS_MAX: Final = 2


class KeyAsker(Protocol):
    """An entity as ``KeyReads`` sees it. It names the idempotency keys to look up, and receives the results."""

    def keys_wanted(self, calls_max: int) -> list[AskedKey]:
        """Return the idempotency keys to look up, taken from the first ``calls_max`` waiting calls.

        ``KeyReads`` calls this just before it reads the journal.
        """
        ...

    def keys_found(self, asked: Sequence[AskedKey], found: Sequence[bytes | None] | JournalError) -> None:
        """Receive the result of looking up the ``asked`` keys with ``BulkReads.find_keys``, or the read's error."""
        ...


class KeyReads:
    """Looks up the idempotency keys of many entities in shared reads. Each entity is queued at most once."""

    def __init__(self, store: Store, begin_task: Callable[[Coroutine[Any, Any, None], str], object]) -> None:
        self._readers = PerPartition(store, lambda _: _Reader(store, begin_task))

    def ask(self, asker: KeyAsker, shard: int) -> None:
        reader = self._readers.all[shard % self._readers.count]
        reader.queue.append(asker)
        reader.start()


class _Reader:
    """The lookups of one partition."""

    def __init__(self, store: Store, begin_task: Callable[[Coroutine[Any, Any, None], str], object]) -> None:
        self._store = parts_of(store).bulk
        self._begin_task = begin_task
        self.queue: deque[KeyAsker] = deque()
        self._readers = 0
        self._is_starting = False

    def start(self) -> None:
        if self.queue and not self._is_starting and self._readers < _READS_MAX:
            self._is_starting = True
            self._readers += 1
            self._begin_task(self._read_queue(), "actorkit.keys")

    async def _read_queue(self) -> None:
        self._is_starting = False
        try:
            while self.queue:
                await self._read_once()
        finally:
            self._readers -= 1

    async def _read_once(self) -> None:
        askers: list[tuple[KeyAsker, list[AskedKey]]] = []
        asked: list[AskedKey] = []
        while self.queue and len(asked) < _KEYS_AT_ONCE:
            asker = self.queue.popleft()
            wanted = asker.keys_wanted(_KEYS_AT_ONCE - len(asked))
            askers.append((asker, wanted))
            asked += wanted
        self.start()
        call_soon = asyncio.get_running_loop().call_soon
        store = self._store
        try:
            found = await store.find_keys(asked) if store is not None and asked else [UNDECIDED] * len(asked)
        except JournalError as error:
            for asker, wanted in askers:
                call_soon(asker.keys_found, wanted, error)
            return
        end = 0
        for asker, wanted in askers:
            start, end = end, end + len(wanted)
            call_soon(asker.keys_found, wanted, found[start:end])
