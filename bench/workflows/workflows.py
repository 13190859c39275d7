"""What do steps of workflows cost, against commands with a key? How long does a run take to be taken up again?"""

import asyncio
import time
from functools import partial
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem, Run, workflow
from bench.measure import interleaved, result, scratch
from bench.pools import Counter

ENTITIES = 1_000
RUNS = 300
STEPS = 60
ROUNDS = 5
TARGET = 0.45
LATENCY_STEPS = 300
LATENCY_TARGET = 1.7
REPLAYED = 10_000
REPLAY_BOUND_S = 0.5


@workflow
async def count(run: Run, first: int, steps: int) -> int:
    """Commands of different entities, one after the other."""
    for number in range(first, first + steps):
        await run.get(Counter, f"counter-{number % ENTITIES}").reserve(1)
    return steps


@workflow
async def count_and_wait(run: Run, steps: int) -> str:
    """The same on one entity, and then a signal."""
    for _ in range(steps):
        await run.get(Counter, "counter-0").reserve(1)
    return await run.wait(str)


async def _measure(directory: Path) -> list[dict[str, Any]]:
    started = 0

    def ids(amount: int) -> range:
        nonlocal started
        started += amount
        return range(started - amount, started)

    url = f"sqlite:///{directory / 'workflows.db'}"
    async with ActorSystem(journal=url) as system:
        counters = [system.get(Counter, f"counter-{number}") for number in range(ENTITIES)]

        async def steps() -> float:
            begin_s = time.perf_counter()
            await asyncio.gather(*(system.get(count, f"run-{id}")(id * 7, STEPS) for id in ids(RUNS)))
            return RUNS * STEPS / (time.perf_counter() - begin_s)

        async def keyed() -> float:
            async def caller(id: int) -> None:
                for number in range(id * 7, id * 7 + STEPS):
                    reserve = counters[number % ENTITIES].reserve.options(idempotency_key=f"{id}-{number}")
                    await reserve(1)

            begin_s = time.perf_counter()
            await asyncio.gather(*map(caller, ids(RUNS)))
            return RUNS * STEPS / (time.perf_counter() - begin_s)

        async def step_latency() -> float:
            begin_s = time.perf_counter()
            await system.get(count, f"one-{ids(1)[0]}")(0, LATENCY_STEPS)
            return (time.perf_counter() - begin_s) / LATENCY_STEPS * 1e3

        async def command_latency() -> float:
            begin_s = time.perf_counter()
            for number in range(LATENCY_STEPS):
                await counters[number].reserve(1)
            return (time.perf_counter() - begin_s) / LATENCY_STEPS * 1e3

        many = await interleaved(steps, keyed, rounds=ROUNDS)
        one = await interleaved(step_latency, command_latency, rounds=ROUNDS)
        for id in range(ROUNDS):
            await system.get(count_and_wait, f"long-{id}").start(REPLAYED)
        while (await system.store.count_runs()).get(("count_and_wait", "waiting"), 0) < ROUNDS:
            await asyncio.sleep(0.05)
    taken_up: list[float] = []
    async with ActorSystem(journal=url) as system:
        await system.served()
        for id in range(ROUNDS):
            run = system.get(count_and_wait, f"long-{id}")
            await run.status()
            begin_s = time.perf_counter()
            await run.signal("go on")
            await run.result()
            taken_up.append(time.perf_counter() - begin_s)
    line = partial(result, at_most=True)
    return [
        result(f"steps of {RUNS} workflows at once, against keyed commands", "1/s", *many, target=TARGET),
        line("one step after the other, against durable commands", "ms", *one, target=LATENCY_TARGET),
        line(
            f"a run with {REPLAYED:,} steps goes on after a restart, against the bound",
            "s",
            taken_up,
            [REPLAY_BOUND_S] * ROUNDS,
            target=1.0,
        ),
    ]


def run() -> list[dict[str, Any]]:
    """All three questions."""
    with scratch() as directory:
        return actorkit.run(_measure(directory))
