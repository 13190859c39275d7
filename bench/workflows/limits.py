"""What does a limit cost while it is never full, how fast does a queue drain, and how much memory do waiters take?

``python -m bench.workflows.limits --size 1000`` runs it with fewer waiting runs.
"""

import asyncio
import itertools
import json
import time
from pathlib import Path
from typing import Any

import click

import actorkit
from actorkit import ActorSystem, Limit, Rule, Run, SystemSettings, Workflow, logs, step, workflow
from actorkit.persistence.settings import PersistenceSettings
from bench.measure import interleaved, resident_mib, result, scratch

SIZE = 100_000
AT_ONCE = 200
MEMORY_BOUND_MB = 100
PATIENT = SystemSettings(persistence=PersistenceSettings(deadline_default_s=60))

wide = Limit("wide", total=Rule(at_once=100_000), each_key=Rule(at_once=100_000))
narrow = Limit("narrow", total=Rule(at_once=100))
closed = Limit("closed", total=Rule(at_once=0))


@step
async def work() -> None:
    pass


@workflow
async def unlimited(run: Run, key: str) -> None:
    await work()


@workflow
async def passing(run: Run, key: str) -> None:
    async with wide(run, key=key):
        await work()


@workflow
async def queueing(run: Run, key: str) -> None:
    async with narrow(run, key=key):
        await work()


@workflow
async def blocked(run: Run, key: str) -> None:
    async with closed(run, key=key):
        await work()


async def _memory(directory: Path, size: int) -> dict[str, Any]:
    async with ActorSystem(f"sqlite:///{directory}/waiting.db", settings=PATIENT) as system:

        async def start(first: int) -> None:
            for number in range(first, size, AT_ONCE):
                await system.get(blocked, f"run-{number}").start(f"tenant-{number % 1000}")

        await system.served()
        before_mib = resident_mib()
        await asyncio.gather(*map(start, range(AT_ONCE)))
        while (await system.store.count_runs()).get(("blocked", "waiting")) != size:
            await asyncio.sleep(1)
        added_mb = (resident_mib() - before_mib) * 2**20 / 1e6
    question = f"memory that a node gains from {size:,} runs that wait at a limit"
    return result(question, "MB", [added_mb], [MEMORY_BOUND_MB], target=1.0, at_most=True)


async def _throughput(directory: Path, runs: int) -> list[dict[str, Any]]:
    ids = itertools.count()
    async with ActorSystem(f"sqlite:///{directory}/passing.db") as system:

        async def per_second(what: Workflow[[str], None]) -> float:
            async def caller(number: int) -> None:
                for _ in range(runs // AT_ONCE):
                    await system.get(what, str(next(ids)))(f"tenant-{number % 20}")

            begun_s = time.perf_counter()
            await asyncio.gather(*map(caller, range(AT_ONCE)))
            return runs / (time.perf_counter() - begun_s)

        free = await interleaved(lambda: per_second(passing), lambda: per_second(unlimited), rounds=3)
        queued = await per_second(queueing)
    question = "runs through a limit that is never full, against no limit"
    return [result(question, "1/s", *free, target=0.4, always_full_per_s=queued)]


def run(size: int = SIZE) -> list[dict[str, Any]]:
    with scratch() as directory:
        memory = actorkit.run(_memory(directory, size))
        return [memory, *actorkit.run(_throughput(directory, max(size // 50 // AT_ONCE, 1) * AT_ONCE))]


@click.command()
@click.option("--size", default=SIZE, help="The number of waiting runs.")
def main(size: int) -> None:
    logs.configure(level="WARNING")
    click.echo(json.dumps(run(size), indent=1))


if __name__ == "__main__":
    main()
