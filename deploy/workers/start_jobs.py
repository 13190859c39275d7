"""``python start_jobs.py COUNT`` gives the workers some load. Each job writes samples to a temporary directory."""

import asyncio
import os
import sys
from tempfile import gettempdir
from uuid import uuid4

from actorkit import ActorSystem
from examples.thumbnails.jobs import make_thumbnails


async def main(count: int) -> None:
    async with ActorSystem(os.environ["ACTORKIT_JOURNAL"], client=True, operations="") as system:
        for _ in range(count):
            await system.get(make_thumbnails, uuid4().hex).start(gettempdir(), [], samples=4)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
