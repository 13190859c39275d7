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

import click

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, ShardedActor, State, StateActor, applies, command, logs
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
    note: str = "n" * 60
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


async def _cpu_us(path: Path, cls: Any, calls: int) -> float:
    """Each turn has a node of its own, so that the removal of old states is never charged to the other side."""
    async with _system(path) as system:
        await system.served()
        await _call(system, cls, IDS)
        began_s = time.process_time()
        await _call(system, cls, calls)
        await system.retention.sweep()
        return (time.process_time() - began_s) * 1e6 / calls


async def _cpu_against_events(directory: Path, cls: Any, calls: int) -> tuple[list[float], list[float]]:
    ours = partial(_cpu_us, directory / f"{cls.__name__}.db", cls, calls)
    baseline = partial(_cpu_us, directory / f"beside-{cls.__name__}.db", WithEvents, calls)
    return await interleaved(ours, baseline, rounds=ROUNDS)


def _size_mib(path: Path) -> float:
    with closing(sqlite3.connect(path)) as db:
        (size,) = db.execute("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size").fetchone()
    return size / (1 << 20)


async def _journal_mib(path: Path, updates: int) -> tuple[float, float]:
    """The file's size after a tenth of the updates and after all. It never shrinks, so this is its peak."""
    async with _system(path) as system:
        await _call(system, WithState, updates // 10)
        early = _size_mib(path)
        await _call(system, WithState, updates - updates // 10)
        return early, _size_mib(path)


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
    state = await _cpu_against_events(directory, WithState, calls)
    sharded = await _cpu_against_events(directory, InMemory, calls)
    early_mib, late_mib = await _journal_mib(directory / "growth.db", updates)
    idle_bytes = await _idle_bytes(directory / "idle.db", max(int(IDLE_ACTORS * scale), 1))
    growth = f"a StateActor's journal after {updates:,} updates of {IDS} ids, against {updates // 10:,}"
    return [
        result("CPU of a StateActor's command on 200 bytes, against an event", "µs", *state, target=1.2, at_most=True),
        result(growth, "MiB", [late_mib], [early_mib], target=1.5, at_most=True),
        result("CPU of a local call of a ShardedActor, against a command", "µs", *sharded, target=0.5, at_most=True),
        result("memory of an idle ShardedActor, against 3 KB", "bytes", [idle_bytes], [3_000], target=1, at_most=True),
    ]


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
