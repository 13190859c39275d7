"""One application for release 0.3.0 and for the working tree. As a program, it is the old node."""

import asyncio
import sys

from actorkit import ActorSystem, Run, SystemSettings, step, workflow
from actorkit.cluster.settings import ClusterSettings
from actorkit.persistence.settings import PersistenceSettings

SHARDS = 2
SETTINGS = SystemSettings(
    cluster=ClusterSettings(lease_s=600, patience_s=600), persistence=PersistenceSettings(deadline_default_s=60)
)


@step
async def forked_seats() -> str:
    return "seats"


@workflow
async def forked_order(run: Run) -> str:
    return await forked_seats() + await run.wait(str)


async def main():
    async with ActorSystem(sys.argv[1], name="old", shards=SHARDS, settings=SETTINGS) as system:
        await system.served()
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main())
