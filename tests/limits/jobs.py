"""A workflow that uses the limit of ``kit.py``."""

import asyncio

from actorkit import Run, workflow
from tests.limits.kit import counts, gpu, lim_use, usage


@workflow
async def lim_job(run: Run, seconds: float = 10, key: str = "", priority: int = 0, stops_in_s: float = 0) -> None:
    async with gpu(run, key=key, priority=priority + ("priority" in usage.broken)):
        if run.id in usage.broken:
            raise KeyError(run.id)
        await lim_use(run.id, seconds, key, stops_in_s)


async def start(system, id, *args, **kwargs):
    run = system.get(lim_job, id)
    await run.start(*args, **kwargs)
    await asyncio.sleep(0.001)
    return run


async def finish(system, runs):
    await asyncio.gather(*(run.result() for run in runs))
    await asyncio.sleep(2)
    assert await counts(system) == (0, 0)
    assert await system.store.read_rejected(after=0, limit=1) == []
