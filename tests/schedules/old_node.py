"""A node that 0.1.1 can run: ``python old_node.py JOURNAL``. It serves until its input ends."""

import asyncio
import sys
from datetime import datetime

from actorkit import ActorSystem, Run, workflow


@workflow
async def sched_shared(run: Run, tick: datetime) -> None:
    pass


async def main(journal):
    async with ActorSystem(journal, shards=8) as system:
        await system.served()
        print("ready", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
