"""How late do runs start on a node with 100,000 schedules, and how much memory do the schedules take?

The schedules fall into 60 groups, as hourly schedules do that are spread over the minutes. To save time, the groups are
five seconds apart here, and the first three are measured.
``python -m bench.workflows.schedules --size 600`` runs it with fewer.
"""

import asyncio
import json
import time
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime, timedelta
from multiprocessing import get_context
from typing import Any

import click

import actorkit
from actorkit import ActorSystem, Cron, Run, Schedule, logs, step, workflow
from bench.measure import resident_mib, result, scratch

SIZE = 100_000
AT_ONCE = 500
GROUPS, MEASURED_GROUPS, APART_S = 60, 3, 5
LATE_BOUND_S = 5
MEMORY_BOUND_MB = 100

late_s: list[float] = []


@step
async def note(tick: datetime) -> None:
    late_s.append(time.time() - tick.timestamp())


@workflow
async def scheduled(run: Run, tick: datetime) -> None:
    await note(tick)


async def _set(system: ActorSystem, size: int, groups: range, first_tick: datetime) -> int:
    ticks = {group: first_tick + timedelta(seconds=APART_S * group) for group in groups}
    plans = {group: Cron(f"{at.second} {at.minute} * * * *").runs(scheduled) for group, at in ticks.items()}
    numbers = [number for number in range(size) if number % GROUPS in groups]

    async def caller(first: int) -> None:
        for number in numbers[first::AT_ONCE]:
            await system.get(Schedule, f"customer-{number}").set.options(deadline_s=60)(plans[number % GROUPS])

    await asyncio.gather(*map(caller, range(AT_ONCE)))
    return len(numbers)


async def _fill(url: str, size: int) -> int:
    async with ActorSystem(url) as system:
        await _set(system, size, range(MEASURED_GROUPS, GROUPS), datetime.now(UTC) + timedelta(minutes=30))
        return await _set(system, size, range(MEASURED_GROUPS), datetime.now(UTC) + timedelta(seconds=10))


def _filled(url: str, size: int) -> int:
    logs.configure(level="WARNING")
    return actorkit.run(_fill(url, size))


async def _measure(url: str, size: int, due: int) -> list[dict[str, Any]]:
    before_mib = resident_mib()
    async with ActorSystem(url), asyncio.timeout(120):
        begun_s = time.process_time()
        while len(late_s) < due:
            await asyncio.sleep(0.1)
        cpu_ms = (time.process_time() - begun_s) * 1e3 / due
        added_mb = (resident_mib() - before_mib) * 2**20 / 1e6
    late = f"the latest tick of {size:,} schedules, {due // MEASURED_GROUPS:,} of them due at once"
    memory = f"memory of a node with {size:,} schedules"
    return [
        result(late, "s", [max(late_s)], [LATE_BOUND_S], target=1.0, at_most=True, node_cpu_per_tick_ms=cpu_ms),
        result(memory, "MB", [added_mb], [MEMORY_BOUND_MB], target=1.0, at_most=True),
    ]


def run(size: int = SIZE) -> list[dict[str, Any]]:
    with scratch() as directory:
        url = f"sqlite:///{directory}/schedules.db"
        # Another process sets the schedules, so that this one starts with none of them in memory.
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            due = pool.submit(_filled, url, size).result()
        return actorkit.run(_measure(url, size, due))


@click.command()
@click.option("--size", default=SIZE, type=click.IntRange(GROUPS), help="The number of schedules.")
def main(size: int) -> None:
    logs.configure(level="WARNING")
    click.echo(json.dumps(run(size), indent=1))


if __name__ == "__main__":
    main()
