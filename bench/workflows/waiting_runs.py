"""How much memory do 100,000 runs add that wait for a signal, and what do many parallel steps cost?"""

import asyncio
import time
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem, Run, step, workflow
from bench.measure import interleaved, resident_mib, result, scratch

RUNS = 100_000
AT_ONCE = 200
MEMORY_BOUND_MB = 50
COST_BOUND = 12


@workflow
async def approval(run: Run) -> str:
    return await run.wait(str)


@step
async def double(number: int) -> int:
    return 2 * number


@workflow
async def fan_out(run: Run, steps: int) -> int:
    return sum(await asyncio.gather(*map(double, range(steps))))


async def _memory(directory: Path) -> dict[str, Any]:
    async with ActorSystem(f"sqlite:///{directory}/waiting.db") as system:

        async def start(first: int) -> None:
            for number in range(first, RUNS, AT_ONCE):
                await system.get(approval, str(number)).start()

        await system.served()
        before_mib = resident_mib()
        await asyncio.gather(*map(start, range(AT_ONCE)))
        while (await system.store.count_runs()).get(("approval", "waiting")) != RUNS:
            await asyncio.sleep(1)
        added_mb = (resident_mib() - before_mib) * 2**20 / 1e6
    question = f"memory that a node gains by starting {RUNS:,} runs that wait"
    return result(question, "MB", [added_mb], [MEMORY_BOUND_MB], target=1.0, at_most=True)


async def _parallel(directory: Path) -> dict[str, Any]:
    async with ActorSystem(f"sqlite:///{directory}/parallel.db") as system:

        async def seconds(steps: int) -> float:
            begun_s = time.perf_counter()
            await system.get(fan_out, str(begun_s))(steps)
            return time.perf_counter() - begun_s

        many, few = await interleaved(lambda: seconds(10_000), lambda: seconds(1_000), rounds=5)
    return result("10,000 parallel steps, against 1,000", "s", many, few, target=COST_BOUND, at_most=True)


def run() -> list[dict[str, Any]]:
    with scratch() as directory:
        return [actorkit.run(_memory(directory)), actorkit.run(_parallel(directory))]
