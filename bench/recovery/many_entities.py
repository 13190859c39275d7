"""A million entities, touched once each: does memory stay flat, and how many come into memory a second?"""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem
from bench.measure import resident_mib, result, scratch
from bench.pools import Counter

ENTITIES = 1_000_000
WARM = 100_000
"""As many as stay in memory by default."""
CALLERS = 1_000
MEMORY_MAX_MIB = 400.0
GROWTH_MAX = 1.1
TARGET_RATE = 9_900.0
"""Three times what there was before many were read at once."""


async def _touch(directory: Path) -> list[dict[str, Any]]:
    async with ActorSystem(f"sqlite:///{directory / 'many.db'}") as system:
        numbers = iter(range(ENTITIES))
        memory: dict[int, float] = {}

        async def caller() -> None:
            for number in numbers:
                await system.get(Counter, f"entity-{number}").reserve(1)
                if number % WARM == WARM - 1:
                    memory[number + 1] = resident_mib()

        begin_s = time.perf_counter()
        await asyncio.gather(*(caller() for _ in range(CALLERS)))
        rate = ENTITIES / (time.perf_counter() - begin_s)
    most = max(memory.values())
    shown = {f"{count:,}": round(mib) for count, mib in sorted(memory.items())}
    return [
        result(
            "memory for a million entities", "MiB", [most], [MEMORY_MAX_MIB], target=1.0, at_most=True, memory=shown
        ),
        result(
            "the same, against the first 200,000", "MiB", [most], [memory[2 * WARM]], target=GROWTH_MAX, at_most=True
        ),
        result("first calls, with a durable command each", "1/s", [rate], [TARGET_RATE], target=1.0),
    ]


def run() -> list[dict[str, Any]]:
    """Memory, its growth, and the rate."""
    with scratch() as directory:
        return actorkit.run(_touch(directory))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
