"""Does a new idempotency key cost more on an entity with a million old keys than on a young entity?

Both entities are in one journal, and take turns. The cost is the CPU time of the node's process, which includes SQLite
but not PostgreSQL's server. Each is measured after a restart, and again once the old entity's key filter is loaded.

``python -m bench.commands.old_keys sqlite ascending`` measures one case. Keys that ascend, such as sequence numbers or
UUIDv7, are neighbours in the database's index. ``random`` ones are not, so each commit writes more of its pages.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from datetime import timedelta
from itertools import count
from typing import Any

import actorkit
from actorkit import ActorSystem
from actorkit.journal.engine.checks import INT64_MAX
from bench.commands.keys import TARGET_STALL_MS, fill, new_journal, new_key
from bench.measure import result
from bench.pools import Counter

OLD = "pool-0"
OLD_KEYS = 1_000_000
COMMANDS = {1: 300, 100: 3_000}
"""The number of commands in one turn, by the number of callers."""
TURNS = 5
TARGET = 1.25
_numbers = count()


def ascending_key() -> str:
    return f"{next(_numbers):036}"


KEYS = {"ascending": ascending_key, "random": new_key}


async def cpu_us(system: ActorSystem, id: str, callers: int, make_key: Callable[[], str]) -> float:
    """Returns the CPU time for each command of one turn."""
    reserve = system.get(Counter, id).reserve

    async def caller() -> None:
        for _ in range(COMMANDS[callers] // callers):
            await reserve.options(idempotency_key=make_key(), deadline_s=60)(1)

    begun_s = time.process_time()
    await asyncio.gather(*(caller() for _ in range(callers)))
    return (time.process_time() - begun_s) / COMMANDS[callers] * 1e6


async def after_a_restart(url: str, callers: int, make_key: Callable[[], str]) -> tuple[list[float], list[float]]:
    old: list[float] = []
    young: list[float] = []
    for turn in range(TURNS):
        async with ActorSystem(url) as system:
            await cpu_us(system, f"warm-up-{callers}-{turn}", 1, make_key)
            young.append(await cpu_us(system, f"restarted-{callers}-{turn}", callers, make_key))
            old.append(await cpu_us(system, OLD, callers, make_key))
    return old, young


async def load_filter(system: ActorSystem, make_key: Callable[[], str]) -> tuple[int, float]:
    """Returns the commands until the old entity's filter is loaded, and the loop's longest stall in CPU time."""
    await cpu_us(system, OLD, 1, make_key)
    [entity] = system.region.memory.here.values()
    assert entity.gate.keys is not None
    key_filter = entity.gate.keys.filter

    async def call() -> None:
        while key_filter.since_us == INT64_MAX:
            await cpu_us(system, OLD, 100, make_key)

    stall_s = 0.0
    calling = asyncio.create_task(call())
    while not calling.done():
        before_s = time.thread_time()
        await asyncio.sleep(0.005)
        stall_s = max(stall_s, time.thread_time() - before_s)
    await calling
    assert key_filter.size_bytes > 4 * OLD_KEYS, "the filter has the old keys"
    return key_filter.looked_up, stall_s


async def measure(case: str, url: str, make_key: Callable[[], str]) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    for callers in COMMANDS:
        old, young = await after_a_restart(url, callers, make_key)
        what = f"CPU of a new key beside a million old ones, {case}, {callers} in flight, after a restart"
        lines.append(result(what, "µs", old, young, target=TARGET, at_most=True))
    async with ActorSystem(url) as system:
        commands, stall_s = await load_filter(system, make_key)
        what = f"longest stall of the loop during the {commands:,} commands that load the filter"
        lines.append(result(what, "ms", [stall_s * 1e3], [TARGET_STALL_MS], target=1, at_most=True))
        for callers in COMMANDS:
            old = []
            young = []
            for turn in range(TURNS):
                young.append(await cpu_us(system, f"young-{callers}-{turn}", callers, make_key))
                old.append(await cpu_us(system, OLD, callers, make_key))
            what = f"CPU of a new key beside a million old ones, {case}, {callers} in flight, filter loaded"
            lines.append(result(what, "µs", old, young, target=TARGET, at_most=True))
    return lines


def run_case(engine: str, order: str) -> list[dict[str, Any]]:
    with new_journal(engine) as url:
        actorkit.run(fill(url, 1, OLD_KEYS, age=timedelta(days=30), make_key=KEYS[order]))
        return actorkit.run(measure(f"{order} keys on {engine}", url, KEYS[order]))


def run() -> list[dict[str, Any]]:
    """All cases."""
    return [line for engine in ("sqlite", "postgresql") for order in KEYS for line in run_case(engine, order)]


if __name__ == "__main__":
    print(json.dumps(run_case(*sys.argv[1:]) if sys.argv[1:] else run(), indent=2))
