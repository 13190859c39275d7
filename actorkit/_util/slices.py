"""Iterating over a large collection without stalling the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import Final, TypeVar

T = TypeVar("T")

_ITEMS_PER_TURN: Final = 2_000


async def in_slices(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield the items in slices, and let other tasks run before each. Those tasks must not change the collection."""
    iterator = iter(items)
    while taken := list(islice(iterator, _ITEMS_PER_TURN)):
        await asyncio.sleep(0)
        yield taken
