"""What a ``StateActor`` and a ``ShardedActor`` cost, each against an event-sourced entity in the same run.

``python -m bench.commands.actor_kinds --scale 0.01`` only checks that it runs.
"""

from __future__ import annotations

import asyncio
import gc
import sqlite3
import time
import tracemalloc
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import click

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, ShardedActor, State, StateActor, applies, command, logs
from actorkit.persistence.resent_calls import STATES_KEPT_S
from bench.measure import interleaved, result, scratch

IDS = 100
CALLS = 20_000
UPDATES = 1_000_000
IDLE_ACTORS = 10_000
ROUNDS = 5


class Tally(State):
    """About 200 bytes when it is encoded."""

    total: int = 0
    owner: str = "customer-0123456789abcdef0123456789abcdef"
    plan: str = "business-annual"
    region: str = "europe-west"
    note: str = "n" * 74
    limit: int = 1_000_000
    is_active: bool = True


class Added(Event):
    number: int


class EventTally(Tally):
    @applies(Added)
    def added(self, event: Added) -> None:
        self.total += event.number


class WithEvents(PersistentActor[EventTally, Added]):
    @command
    def add(self, number: int) -> int:
        self.emit(Added(number))
        return self.state.total


class WithState(StateActor[Tally]):
    @command
    def add(self, number: int) -> int:
        self.state.total += number
        return self.state.total


class InMemory(ShardedActor):
    total = 0

    @command
    async def add(self, number: int) -> int:
        self.total += number
        return self.total


def _system(path: Path) -> ActorSystem:
    return ActorSystem(f"sqlite:///{path}", entities=[WithEvents, WithState, InMemory])


async def _call(system: ActorSystem, cls: Any, calls: int) -> None:
    """Each id has one caller, which awaits one call after the other."""

    async def caller(reference: Any) -> None:
        for _ in range(calls // IDS):
            await reference.add(1)

    await asyncio.gather(*(caller(system.get(cls, str(number))) for number in range(IDS)))


def _read_one(path: Path, sql: str) -> int:
    with closing(sqlite3.connect(path)) as db:
        (value,) = db.execute(sql).fetchone()
    return int(value)


async def _states_are_removed(path: Path) -> None:
    """A node removes a replaced state some seconds later."""
    async with asyncio.timeout(120):
        while _read_one(path, "SELECT count(*) FROM record") > IDS:
            await asyncio.sleep(0.25)


async def _cpu_us(directory: Path, cls: Any, calls: int, *, with_removal: bool) -> float:
    """Each turn has a journal of its own, so that the removal of old states is never charged to another turn."""
    path = directory / f"{uuid4().hex}.db"
    async with _system(path) as system:
        await system.served()
        await _call(system, cls, IDS)
        began_s = time.process_time()
        await _call(system, cls, calls)
        if with_removal:
            # Both sides wait, because an idle node uses some CPU too.
            await asyncio.sleep(STATES_KEPT_S + 3)
        if with_removal and cls is WithState:
            await _states_are_removed(path)
        return (time.process_time() - began_s) * 1e6 / calls


async def _cpu_line(
    question: str, directory: Path, cls: Any, calls: int, *, target: float, with_removal: bool = False
) -> dict[str, Any]:
    ours = partial(_cpu_us, directory, cls, calls, with_removal=with_removal)
    baseline = partial(_cpu_us, directory, WithEvents, calls, with_removal=with_removal)
    values, baselines = await interleaved(ours, baseline, rounds=ROUNDS)
    return result(question, "µs", values, baselines, target=target, at_most=True)


async def _journal_mib(path: Path, updates: int) -> tuple[float, float]:
    """The size of the file, which never shrinks and so shows the peak, and that of its used pages at rest."""
    async with _system(path) as system:
        await _call(system, WithState, updates)
        await _states_are_removed(path)
    page_mib = _read_one(path, "PRAGMA page_size") / (1 << 20)
    pages = _read_one(path, "PRAGMA page_count")
    return pages * page_mib, (pages - _read_one(path, "PRAGMA freelist_count")) * page_mib


async def _idle_bytes(path: Path, actors: int) -> float:
    async with _system(path) as system:
        await _call(system, InMemory, IDS)
        gc.collect()
        tracemalloc.start()
        for number in range(actors):
            await system.get(InMemory, f"idle-{number}").add(1)
        gc.collect()
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return size / actors


async def _measure(directory: Path, scale: float) -> list[dict[str, Any]]:
    calls = max(int(CALLS * scale) // IDS, 1) * IDS
    updates = max(int(UPDATES * scale) // (10 * IDS), 1) * 10 * IDS
    state = "CPU of a StateActor's command on 200 bytes"
    sharded = "CPU of a local call of a ShardedActor, against a command"
    removal = f"{state} with the later removal of its record, against an event"
    lines = [
        await _cpu_line(f"{state}, against an event", directory, WithState, calls, target=1.2),
        await _cpu_line(removal, directory, WithState, calls, target=1.2, with_removal=True),
        await _cpu_line(sharded, directory, InMemory, calls, target=0.5),
    ]
    few = await _journal_mib(directory / "few.db", updates // 10)
    many = await _journal_mib(directory / "many.db", updates)
    for what, many_mib, few_mib in zip(("file", "used pages"), many, few, strict=True):
        question = f"the journal's {what} after {updates:,} updates of {IDS} states, against {updates // 10:,}"
        lines.append(result(question, "MiB", [many_mib], [few_mib], target=1.5, at_most=True))
    idle_bytes = await _idle_bytes(directory / "idle.db", max(int(IDLE_ACTORS * scale), 1))
    idle = result("memory of an idle ShardedActor, against 3 KB", "bytes", [idle_bytes], [3000], target=1, at_most=True)
    return [*lines, idle]


def run(scale: float = 1.0) -> list[dict[str, Any]]:
    """Measures on SQLite."""
    with scratch() as directory:
        return actorkit.run(_measure(directory, scale))


@click.command()
@click.option("--scale", default=1.0, help="Multiplies all sizes.")
def main(scale: float) -> None:
    """Print the figures."""
    logs.configure(level="WARNING")
    for line in run(scale):
        figures = f"{line['value']:,.1f} against {line['floor']:,.1f} {line['unit']}"
        click.echo(f"{line['question']}: {figures}, ratio {line['ratio']:.2f} (at most {line['target']:g})")


if __name__ == "__main__":
    main()
