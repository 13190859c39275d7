"""The CPU time of 1,000 idle followers of entities on another node, against the same two nodes without followers."""

import asyncio
import json
import time
from typing import Any

import actorkit
from actorkit import ActorSystem
from bench.measure import result, scratch
from bench.pools import Counter

FOLLOWERS = 1_000
SECONDS = 10.0
TARGET_PERCENT = 2.0


async def _percent_of_a_core() -> float:
    await asyncio.sleep(3)
    begin_s = time.process_time()
    await asyncio.sleep(SECONDS)
    return 100 * (time.process_time() - begin_s) / SECONDS


async def _measure(url: str) -> dict[str, Any]:
    async with ActorSystem(url) as owner, ActorSystem(url, client=True) as follower:
        await owner.served()
        without = await _percent_of_a_core()
        readers = [asyncio.ensure_future(anext(follower.events(Counter, str(n)))) for n in range(FOLLOWERS)]
        added = await _percent_of_a_core() - without
        await asyncio.gather(*(owner.get(Counter, str(n)).reserve(1) for n in range(FOLLOWERS)), *readers)
    question = f"CPU that {FOLLOWERS:,} idle followers add to both nodes, against the target"
    return result(question, "% of a core", [added], [TARGET_PERCENT], target=1.0, at_most=True, without=without)


def run() -> dict[str, Any]:
    with scratch() as directory:
        return actorkit.run(_measure(f"sqlite:///{directory / 'journal.db'}"))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
