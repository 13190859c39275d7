"""A node with callers of its own, which ``bench.postgres.partitions nodes`` starts. Its arguments: URL and name."""

import asyncio
import sys
import time

import actorkit
from actorkit import ActorSystem, SystemSettings
from actorkit.cluster.settings import ClusterSettings
from actorkit.journal.partitioned.writers import writers_by_shard
from bench.pools import Counter
from bench.processes import do_as_told, log_errors_only

SETTINGS = SystemSettings(cluster=ClusterSettings(lease_s=60, patience_s=60))
"""The machine may have fewer cores than nodes, and no node must be excluded for that."""


class CallingNode:
    def __init__(self, system: ActorSystem, name: str) -> None:
        self._system = system
        self._name = name

    async def settle(self, size: int) -> None:
        """Wait until all nodes are up, and this one has its shards."""
        async with asyncio.timeout(300):
            while len(self._system.clustering.cluster.up) < size:
                await asyncio.sleep(0.1)
        await self._system.served()

    async def load(self, callers: int, seconds: float) -> dict[str, float]:
        """Let each caller send commands to an entity of its own, which any node may own."""
        system, until_s = self._system, time.monotonic() + seconds

        async def caller(number: int) -> int:
            reserve = system.get(Counter, f"{self._name}-{number}").reserve.options(deadline_s=60)
            commands = 0
            while time.monotonic() < until_s:
                await reserve(1)
                commands += 1
            return commands

        appends = {writer: writer.appends for writer in writers_by_shard(system.writer, system.store.shards)}
        before_s = time.process_time()
        commands = sum(await asyncio.gather(*map(caller, range(callers))))
        return {
            "commands": commands,
            "cpu_s": time.process_time() - before_s,
            "partitions": sum(writer.appends > before for writer, before in appends.items()),
        }


async def main(url: str, name: str) -> None:
    log_errors_only()
    async with ActorSystem(url, name=name, entities=[Counter], settings=SETTINGS) as system:
        await do_as_told(CallingNode(system, name))


if __name__ == "__main__":
    actorkit.run(main(*sys.argv[1:]))
