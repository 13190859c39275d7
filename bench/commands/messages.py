"""What do durable messages cost, deliveries included, against commands that send none?"""

import asyncio
import json
import time
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem
from bench.measure import interleaved, result, scratch
from bench.pools import Counter

ENTITIES = 1_000
COMMANDS_EACH = 20
ROUNDS = 7
TARGET = 0.3


async def _measure(directory: Path) -> dict[str, Any]:
    async with ActorSystem(journal=f"sqlite:///{directory / 'messages.db'}") as system:
        counters = [system.get(Counter, f"counter-{number}") for number in range(ENTITIES)]
        relay = system.relay

        async def sending() -> float:
            async def caller(number: int) -> None:
                for turn in range(COMMANDS_EACH):
                    await counters[number].pass_on(1, f"counter-{(number + turn + 1) % ENTITIES}")

            delivered = relay.delivered + ENTITIES * COMMANDS_EACH
            begin_s = time.perf_counter()
            await asyncio.gather(*map(caller, range(ENTITIES)))
            while relay.delivered < delivered:
                await asyncio.sleep(0.001)
            return ENTITIES * COMMANDS_EACH / (time.perf_counter() - begin_s)

        async def plain() -> float:
            async def caller(number: int) -> None:
                for _ in range(COMMANDS_EACH):
                    await counters[number].reserve(1)

            begin_s = time.perf_counter()
            await asyncio.gather(*map(caller, range(ENTITIES)))
            return ENTITIES * COMMANDS_EACH / (time.perf_counter() - begin_s)

        values, floors = await interleaved(sending, plain, rounds=ROUNDS)
    question = "commands that send one message each, until all are handled, against ones that send none"
    return result(question, "1/s", values, floors, target=TARGET)


def run() -> dict[str, Any]:
    """The one question."""
    with scratch() as directory:
        return actorkit.run(_measure(directory))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
