"""A large pool of the capacity service: the cost of its transactions, and the longest stall that it causes.

Both figures are CPU time of the event loop's thread, so other processes have little influence. The journal is SQLite.
"""

import asyncio
import gc
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any
from unittest import mock

import actorkit
from actorkit import ActorSystem, Rejected, command
from bench.measure import interleaved, result, scratch
from examples.capacity_service import listing
from examples.capacity_service.domain import PoolChange, Reserved
from examples.capacity_service.entity import Pool

SMALL, LARGE, FULL = 100, 100_000, 1_000_000
TRANSACTIONS = 100
ROUNDS = 7


class Arena(Pool, name="bench-arena"):
    """A pool that can be filled quickly."""

    @command
    def fill(self, first: int, count: int) -> None:
        self.emit(*[Reserved(f"{number:022}", 1) for number in range(first, first + count)])


async def _filled(system: ActorSystem, id: str, size: int) -> Arena:
    arena = system.get(Arena, id)
    await arena.change(PoolChange(capacity=10**9))
    for first in range(0, size, 500):
        await arena.fill.options(deadline_s=60)(first, min(500, size - first))
    while not system.snapshots.is_idle:
        await asyncio.sleep(0.05)
    return arena


async def _transaction_us(system: ActorSystem, arena: Arena, other: Arena) -> float:
    begun_s = time.thread_time()
    for _ in range(TRANSACTIONS):
        with suppress(Rejected):
            await system.atomically(arena.reserve(1, None), other.reserve(1, None))
    return (time.thread_time() - begun_s) * 1e6 / TRANSACTIONS


async def _transactions(journal: str) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    async with ActorSystem(journal, entities=[Arena], operations="") as system:
        small = await _filled(system, "a-small", SMALL)
        large = await _filled(system, "a-large", LARGE)
        for outcome, capacity in (("an aborted", 0), ("a committed", 10**9)):
            other = system.get(Arena, f"z-{capacity}")
            await other.change(PoolChange(capacity=capacity))
            ours, floor = (partial(_transaction_us, system, arena, other) for arena in (large, small))
            values, floors = await interleaved(ours, floor, rounds=ROUNDS)
            question = f"{outcome} transaction at {LARGE:,} reservations, against {SMALL}"
            lines.append(result(question, "µs", values, floors, target=1.5, at_most=True))
    return lines


@asynccontextmanager
async def _watched(stalls_s: dict[str, float], phase: str) -> AsyncIterator[None]:
    """Notes the most CPU time that passes between two turns of a task."""

    async def watch() -> None:
        while True:
            before_s = time.thread_time()
            await asyncio.sleep(0.001)
            stalls_s[phase] = max(stalls_s.get(phase, 0), time.thread_time() - before_s)

    task = asyncio.create_task(watch())
    await asyncio.sleep(0.01)
    yield
    await asyncio.sleep(0.01)
    task.cancel()


async def _stalls(journal: str) -> list[dict[str, Any]]:
    stalls_s: dict[str, float] = {}
    async with (
        ActorSystem(journal, entities=[Arena], operations="") as system,
        _watched(stalls_s, "growth, with snapshots"),
    ):
        await _filled(system, "full", FULL)
    async with ActorSystem(journal, entities=[Arena], operations="") as system:
        async with _watched(stalls_s, "activation"):
            assert (await system.get(Arena, "full").describe.options(deadline_s=120)()).reserved == FULL
            while not system.snapshots.is_idle:
                await asyncio.sleep(0.05)
        async with _watched(stalls_s, "pages of its list"):
            with mock.patch.object(listing, "Pool", Arena):
                for after in (0, FULL // 2, FULL - 1_000):
                    # No reservation has expired, so the second page reads as many events as it may.
                    for status in ("held", "expired"):
                        await listing.list_reservations(
                            system, "full", status=status, limit=1_000, cursor=f"full~{after}"
                        )
        async with _watched(stalls_s, "a full garbage collection"):
            gc.collect()
        async with _watched(stalls_s, "stopping, which frees the state"):
            await system.stop()
    return [
        result(f"the longest stall at {FULL:,} reservations: {phase}", "s", [stall_s], [0.3], target=1, at_most=True)
        for phase, stall_s in stalls_s.items()
    ]


def run() -> list[dict[str, Any]]:
    """Transactions first, then the stalls."""
    with scratch() as directory:
        lines = actorkit.run(_transactions(f"sqlite:///{directory}/transactions.db"))
        return lines + actorkit.run(_stalls(f"sqlite:///{directory}/stalls.db"))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
