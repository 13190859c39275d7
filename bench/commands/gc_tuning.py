"""Commands per second on SQLite under ``asyncio.run`` with ``tune_gc``, against Python's default thresholds."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

from actorkit import ActorSystem, tune_gc
from bench.measure import interleaved, result, scratch
from bench.pools import Counter

ENTITIES = 1_000
COMMANDS_EACH = 10
ROUNDS = 15
"""Many short rounds, because the speed of a shared machine drifts by more than the gain."""
TARGET = 1.1


async def _measure(directory: Path) -> dict[str, Any]:
    async with ActorSystem(f"sqlite:///{directory}/gc.db") as system:
        pools = [system.get(Counter, f"pool-{number}") for number in range(ENTITIES)]

        async def caller(pool: Any) -> None:
            for _ in range(COMMANDS_EACH):
                await pool.reserve(1)

        async def commands() -> float:
            begin_s = time.perf_counter()
            await asyncio.gather(*map(caller, pools))
            return ENTITIES * COMMANDS_EACH / (time.perf_counter() - begin_s)

        async def tuned() -> float:
            with tune_gc():
                return await commands()

        values, floors = await interleaved(tuned, commands, rounds=ROUNDS)
    return result("durable commands with tune_gc, against the default thresholds", "1/s", values, floors, target=TARGET)


def run() -> dict[str, Any]:
    with scratch() as directory:
        return asyncio.run(_measure(directory))
