"""Commands on SQLite under ``asyncio.run`` with ``tune_gc``, against Python's default thresholds."""

import asyncio
import gc
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from actorkit import ActorSystem, tune_gc
from bench.measure import result, scratch
from bench.pools import Counter

ENTITIES = 1_000
COMMANDS_EACH = 10
ROUNDS = 16
"""Many short rounds, because the speed of a shared machine drifts by more than the gain."""
TARGET_CPU = 0.9
TARGET_RATE = 1.0


async def _sample(pools: list[Any], *, tuned: bool) -> tuple[float, float]:
    """Returns the event loop's CPU time per command in µs, and the commands per second."""

    async def caller(pool: Any) -> None:
        for _ in range(COMMANDS_EACH):
            await pool.reserve(1)

    gc.collect()
    with tune_gc() if tuned else nullcontext():
        cpu_s, begin_s = time.thread_time(), time.perf_counter()
        await asyncio.gather(*map(caller, pools))
        count = ENTITIES * COMMANDS_EACH
        return (time.thread_time() - cpu_s) / count * 1e6, count / (time.perf_counter() - begin_s)


async def _measure(directory: Path) -> list[dict[str, Any]]:
    samples: dict[bool, list[tuple[float, float]]] = {True: [], False: []}
    async with ActorSystem(f"sqlite:///{directory}/gc.db") as system:
        pools = [system.get(Counter, f"pool-{number}") for number in range(ENTITIES)]
        await _sample(pools, tuned=False)
        for number in range(ROUNDS):
            order = (True, False) if number % 2 else (False, True)
            for tuned in order:
                samples[tuned].append(await _sample(pools, tuned=tuned))
    cpu, rates = ([[each[part] for each in samples[tuned]] for tuned in (True, False)] for part in (0, 1))
    against = "with tune_gc, against the default thresholds"
    return [
        result(f"event loop CPU per command {against}", "µs", *cpu, target=TARGET_CPU, at_most=True),
        result(f"durable commands {against}", "1/s", *rates, target=TARGET_RATE),
    ]


def run() -> list[dict[str, Any]]:
    with scratch() as directory:
        return asyncio.run(_measure(directory))
