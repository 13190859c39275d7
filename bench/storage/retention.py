"""Steady work with ``keep``: does the SQLite file stop growing, and what does it cost to remove a run?

``python -m bench.storage.retention --runs 200`` measures a smaller day.
"""

import asyncio
import sqlite3
import time
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import click

import actorkit
from actorkit import ActorSystem, Run, Workflow, step, workflow
from actorkit.clock import SystemClock
from bench.measure import result, scratch

RUNS_PER_DAY = 2_000
DAYS = 10
_AT_ONCE = 200


@step
async def pack(number: int) -> str:
    """Stands for some work."""
    return f"parcel {number}"


async def _ship(run: Run, number: int) -> str:
    return await pack(number)


expiring = workflow(name="expiring", keep=timedelta(days=1.5))(_ship)
lasting = workflow(name="lasting")(_ship)


class _Calendar(SystemClock):
    day = 0

    def wall_us(self) -> int:
        return super().wall_us() + self.day * 86_400_000_000


async def _days(path: Path, ship: Workflow[[int], str], runs: int) -> tuple[list[float], float, float]:
    """Returns the size in MiB after each day, and the CPU time in µs to run a run and to remove one."""
    clock, sizes, running_s, removing_s = _Calendar(), list[float](), 0.0, 0.0
    async with ActorSystem(f"sqlite:///{path}", clock=clock) as system:
        await system.served()
        for clock.day in range(DAYS):
            began_s = time.process_time()
            for first in range(0, runs, _AT_ONCE):
                numbers = range(first, min(first + _AT_ONCE, runs))
                await asyncio.gather(*(system.get(ship, f"{clock.day}-{n}")(n) for n in numbers))
            ran_s = time.process_time()
            await system.retention.sweep()
            running_s, removing_s = running_s + ran_s - began_s, removing_s + time.process_time() - ran_s
            with closing(sqlite3.connect(path)) as db:
                (size,) = db.execute(
                    "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
                ).fetchone()
            sizes.append(size / (1 << 20))
        return sizes, running_s * 1e6 / (DAYS * runs), removing_s * 1e6 / max(system.counters.runs_expired, 1)


def run(runs: int = RUNS_PER_DAY) -> list[dict[str, Any]]:
    """Compares a workflow with ``keep`` to one without."""
    with scratch() as directory:
        kept, running_us, removing_us = actorkit.run(_days(directory / "expiring.db", expiring, runs))
        all_of_them, _, _ = actorkit.run(_days(directory / "lasting.db", lasting, runs))
    days = f"after {DAYS} days of {runs:,} runs"
    return [
        result(
            f"size {days}, against day {DAYS // 2}", "MiB", [kept[-1]], [kept[DAYS // 2 - 1]], target=1.1, at_most=True
        ),
        result(f"size {days}, against no keep", "MiB", [kept[-1]], [all_of_them[-1]], target=0.5, at_most=True),
        result("CPU to remove a run, against running it", "µs", [removing_us], [running_us], target=3.0, at_most=True),
    ]


@click.command()
@click.option("--runs", default=RUNS_PER_DAY, help="Runs per day.")
def main(runs: int) -> None:
    """Print the figures."""
    for line in run(runs):
        click.echo(line)


if __name__ == "__main__":
    main()
