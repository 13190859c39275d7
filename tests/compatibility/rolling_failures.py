"""One application for release 0.3.0 and for the working tree, whose step succeeds only on that release.

As a program, it is the old node. For each line on standard input, it prints the newest run as it is listed.
"""

import asyncio
import sys

import msgspec

from actorkit import ActorSystem, Retry, Run, SystemSettings, step, workflow
from actorkit.cluster.settings import ClusterSettings

SHARDS = 2
SETTINGS = SystemSettings(cluster=ClusterSettings(lease_s=600, patience_s=600))


@step(retry=Retry(first_s=0.1, factor=1))
async def rolling_bill() -> None:
    if __name__ != "__main__":
        raise OSError("the bank is down")


@workflow
async def rolling_billing(run: Run) -> None:
    await rolling_bill()


async def main():
    async with ActorSystem(sys.argv[1], name="old", shards=SHARDS, settings=SETTINGS) as system:
        await system.served()
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print("status", msgspec.json.encode((await system.runs().page(1)).runs[0]).decode(), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
