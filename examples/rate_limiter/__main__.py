"""``python -m examples.rate_limiter`` sends two bursts of requests, with a restart between them."""

import asyncio
import tempfile

import actorkit
from actorkit import ActorSystem
from examples.rate_limiter.limits import Bucket, Quota, QuotaUsedUp, TooFast, admit


async def burst(journal: str) -> None:
    async with ActorSystem(journal, entities=[Bucket, Quota]) as system:
        await system.served()
        results = await asyncio.gather(*(admit(system, "ann") for _ in range(20)), return_exceptions=True)
    admitted = sum(isinstance(each, int) for each in results)
    too_fast = sum(isinstance(each, TooFast) for each in results)
    over_quota = sum(isinstance(each, QuotaUsedUp) for each in results)
    print(f"{admitted} admitted, {too_fast} too fast, {over_quota} over the quota")


async def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        for _ in range(2):
            await burst(f"sqlite:///{directory}/limits.db")


if __name__ == "__main__":
    actorkit.run(main())
