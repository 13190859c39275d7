"""The pools of ``sale``, and the ledger of what each must hold."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from bench.http.sale_client import post
from examples.capacity_service.domain import PoolChange

SHARDS = 256
NIGHTS = 800
"""The pools of one hotel. The data covers about this many nights."""
FIRST_NIGHT = datetime(2015, 7, 1, 12, tzinfo=UTC)
CAPACITY = 20
UNLIMITED = 1_000_000_000
HOT = "hot"
PROBE_POOLS = [f"probe-{number}" for number in range(256)]


def pool_ids(pools: int) -> list[str]:
    """All pools: the hotels' nights, the hot pool, and the pools of the probes."""
    return [*(f"h{index // NIGHTS}-{index % NIGHTS}" for index in range(pools)), HOT, *PROBE_POOLS]


def attributes(pool: str) -> PoolChange:
    hotel, _, night = pool.partition("-")
    if hotel in (HOT, "probe"):
        return PoolChange(UNLIMITED, region="other")
    starts_at = FIRST_NIGHT + timedelta(days=int(night))
    return PoolChange(CAPACITY, hotel, starts_at, starts_at + timedelta(days=1), labels={"hotel": hotel})


async def for_each[T](items: Iterable[T], call: Callable[[T], Awaitable[object]], at_once: int) -> None:
    remaining = iter(items)

    async def caller() -> None:
        for item in remaining:
            await call(item)

    await asyncio.gather(*(caller() for _ in range(at_once)))


class Write(NamedTuple):
    """One unit of each pool, reserved or released under one reservation id."""

    pools: list[str]
    reservation: str
    is_release: bool = False

    def request(self) -> bytes:
        if self.is_release:
            call, member = "release", "releases"
            items = [{"reservation_id": f"{pool}~{self.reservation}"} for pool in self.pools]
        else:
            call, member = "reserve", "reservations"
            items = [{"pool_id": pool, "reservation_id": self.reservation} for pool in self.pools]
        if len(items) == 1:
            return post(f"/rpc/{call}", items[0])
        return post(f"/rpc/{call}-all", {member: items})


class Ledger:
    """What each pool must hold, by the answers alone."""

    def __init__(self, pools: int) -> None:
        self.reserved = dict.fromkeys(pool_ids(pools), 0)
        self.versions = dict.fromkeys(self.reserved, 1)
        self.capacities = dict.fromkeys(self.reserved, CAPACITY) | dict.fromkeys([HOT, *PROBE_POOLS], UNLIMITED)
        self.unknown: list[Write] = []

    def enter(self, write: Write) -> None:
        for pool in write.pools:
            self.reserved[pool] += -1 if write.is_release else 1
            self.versions[pool] += 1

    def differences(self, shown: dict[str, tuple[int, int]]) -> list[str]:
        """Compare with the remaining units and the version of each pool. An oversold pool always differs."""
        found = []
        for pool, reserved in self.reserved.items():
            expected = (self.capacities[pool] - reserved, self.versions[pool])
            if shown.get(pool) != expected:
                found.append(f"{pool} has (remaining, version) {shown.get(pool)}, expected {expected}")
        return found
