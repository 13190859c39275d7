"""A node whose pools publish no view. It creates the pools of ``sale``, and is the baseline of its cold start."""

import asyncio
import sys

import actorkit
from actorkit import ActorSystem, command
from bench.http.sale_pools import SHARDS, attributes, for_each
from bench.processes import do_as_told, log_errors_only
from examples.capacity_service.entity import Pool

IN_FLIGHT = 500
DEADLINE_S = 120
RESERVED_AT_ONCE = 500


class UnpublishedPool(Pool, name="pool"):
    availability = None

    @command
    def reserve_early(self, first: int, end: int) -> None:
        for number in range(first, end):
            self._grant(1, f"early-{number}", ())


class Node:
    def __init__(self, system: ActorSystem) -> None:
        self._system = system

    async def join(self, nodes: int) -> None:
        """Wait until all nodes have joined, and this one serves its share of the shards."""
        while len(self._system.members) < nodes:
            await asyncio.sleep(0.02)
        await self._system.served()

    async def create(self, ids: list[str]) -> None:
        async def change(id: str) -> None:
            await self._system.get(UnpublishedPool, id).change.options(deadline_s=DEADLINE_S)(attributes(id))

        await for_each(ids, change, IN_FLIGHT)

    async def reserve(self, id: str, times: int) -> None:
        reserve = self._system.get(UnpublishedPool, id).reserve_early.options(deadline_s=DEADLINE_S)
        for first in range(0, times, RESERVED_AT_ONCE):
            await reserve(first, min(first + RESERVED_AT_ONCE, times))

    async def activate(self, ids: list[str]) -> list[tuple[int, int]]:
        """Return the remaining units and the version of each pool."""
        found = {}

        async def describe(id: str) -> None:
            pool = await self._system.get(UnpublishedPool, id).describe.options(deadline_s=DEADLINE_S)()
            found[id] = (pool.remaining, pool.version)

        await for_each(ids, describe, IN_FLIGHT)
        return [found[id] for id in ids]

    async def stop(self) -> None:
        await self._system.stop()


async def _serve(journal: str) -> None:
    async with ActorSystem(journal, shards=SHARDS, entities=[UnpublishedPool], operations="") as system:
        await do_as_told(Node(system))


if __name__ == "__main__":
    log_errors_only()
    actorkit.run(_serve(sys.argv[1]))
