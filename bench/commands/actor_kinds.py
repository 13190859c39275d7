"""What a ``StateActor`` and a ``ShardedActor`` cost, each against an event-sourced entity in the same run.

``python -m bench.commands.actor_kinds --scale 0.01`` only checks that it runs. ``--removal sqlite`` or ``postgresql``
measures a command with the removal of its state: with few and many ids, and without and with idempotency keys.
"""

import asyncio
import gc
import sqlite3
import time
import tracemalloc
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import Any, NamedTuple
from uuid import uuid4

import click
import psutil

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, ShardedActor, State, StateActor, applies, command, logs
from actorkit.persistence.handling.resent_calls import STATES_KEPT_S
from bench.measure import interleaved, result, scratch
from bench.postgres.costs import server_cpu_s
from tests.support.postgres import PostgresServer, running_server

CALLERS = 100
IDS = 100
MANY_IDS = 10_000
CALLS = 20_000
UPDATES = 1_000_000
IDLE_ACTORS = 10_000
ROUNDS = 5
REMOVAL_TARGET = 1.6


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


class Load(NamedTuple):
    """The calls of one turn."""

    calls: int
    ids: int = IDS
    has_keys: bool = False


def _sqlite_url(directory: Path) -> str:
    return f"sqlite:///{directory}/{uuid4().hex}.db"


def _system(url: str) -> ActorSystem:
    return ActorSystem(url, entities=[WithEvents, WithState, InMemory])


async def _call(system: ActorSystem, cls: Any, load: Load) -> None:
    """Each caller awaits one call after the other, and takes its own ids in turn."""
    prefix = uuid4().hex

    async def caller(first: int) -> None:
        references = cycle([system.get(cls, str(id)) for id in range(first, load.ids, CALLERS)])
        for number in range(load.calls // CALLERS):
            add = next(references).add
            if load.has_keys:
                add = add.options(idempotency_key=f"{prefix}-{number}")
            await add(1)

    await asyncio.gather(*map(caller, range(CALLERS)))


def _read_one(path: Path, sql: str) -> int:
    with closing(sqlite3.connect(path)) as db:
        (value,) = db.execute(sql).fetchone()
    return int(value)


async def _states_are_removed(system: ActorSystem, count: int) -> None:
    """A node removes a replaced state some seconds later. Its counter is free to read, unlike the journal."""
    async with asyncio.timeout(300):
        while system.counters.records_removed < count:
            await asyncio.sleep(0.1)


def _cpu_s(server: PostgresServer | None) -> tuple[float, float]:
    """The CPU time of this process, and that of SQLite's append process or of the PostgreSQL server."""
    if server is not None:
        return time.process_time(), server_cpu_s(server)
    return time.process_time(), sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children())


async def _cpu_us(
    url: str, cls: Any, load: Load, *, with_removal: bool, server: PostgresServer | None = None
) -> tuple[float, float]:
    """Return the CPU time of a call in the node, and with the database's other processes.

    Each turn needs a journal of its own, so that the removal of old states is never charged to another turn.
    """
    async with _system(url) as system:
        await system.served()
        await _call(system, cls, load._replace(calls=load.ids))
        if with_removal:
            # The first states are swept too, although they replace nothing.
            await asyncio.sleep(STATES_KEPT_S)
            await system.retention.sweep()
        before_s = _cpu_s(server)
        await _call(system, cls, load)
        if with_removal:
            # Both sides wait, because an idle node uses some CPU too.
            await asyncio.sleep(STATES_KEPT_S + 3)
        if with_removal and cls is WithState:
            await _states_are_removed(system, load.calls)
        after_s = _cpu_s(server)
    node_us = (after_s[0] - before_s[0]) * 1e6 / load.calls
    return node_us, node_us + (after_s[1] - before_s[1]) * 1e6 / load.calls


async def _cpu_line(
    question: str, directory: Path, cls: Any, calls: int, *, target: float, with_removal: bool = False
) -> dict[str, Any]:
    async def turn(cls: Any) -> float:
        node_us, _ = await _cpu_us(_sqlite_url(directory), cls, Load(calls), with_removal=with_removal)
        return node_us

    values, baselines = await interleaved(partial(turn, cls), partial(turn, WithEvents), rounds=ROUNDS)
    return result(question, "µs", values, baselines, target=target, at_most=True)


async def _removal_lines(
    directory: Path, server: PostgresServer | None, load: Load, rounds: int
) -> list[dict[str, Any]]:
    totals_us: dict[Any, list[float]] = {WithState: [], WithEvents: []}

    async def turn(cls: Any) -> float:
        url = _sqlite_url(directory)
        if server is not None:
            url = f"{server.url}&schema={server.new_schema()}"
        node_us, total_us = await _cpu_us(url, cls, load, with_removal=True, server=server)
        totals_us[cls].append(total_us)
        return node_us

    node = await interleaved(partial(turn, WithState), partial(turn, WithEvents), rounds=rounds)
    # The first turn of each is not counted.
    total = totals_us[WithState][1:], totals_us[WithEvents][1:]
    case = f"{'PostgreSQL' if server else 'SQLite'}, {load.ids:,} ids, {'with' if load.has_keys else 'without'} keys"
    return [
        result(f"{case}, the node", "µs", *node, target=REMOVAL_TARGET, at_most=True),
        result(f"{case}, with the database", "µs", *total, target=REMOVAL_TARGET, at_most=True),
    ]


async def _journal_mib(path: Path, updates: int) -> tuple[float, float]:
    """The size of the file, which never shrinks and so shows the peak, and that of its used pages at rest."""
    async with _system(f"sqlite:///{path}") as system:
        await _call(system, WithState, Load(updates))
        await _states_are_removed(system, updates - IDS)
    page_mib = _read_one(path, "PRAGMA page_size") / (1 << 20)
    pages = _read_one(path, "PRAGMA page_count")
    return pages * page_mib, (pages - _read_one(path, "PRAGMA freelist_count")) * page_mib


async def _idle_bytes(path: Path, actors: int) -> float:
    async with _system(f"sqlite:///{path}") as system:
        await _call(system, InMemory, Load(IDS))
        gc.collect()
        tracemalloc.start()
        for number in range(actors):
            await system.get(InMemory, f"idle-{number}").add(1)
        gc.collect()
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    return size / actors


def _scaled(number: int, scale: float) -> int:
    return max(int(number * scale) // CALLERS, 1) * CALLERS


async def _measure(directory: Path, scale: float) -> list[dict[str, Any]]:
    calls = _scaled(CALLS, scale)
    updates = max(int(UPDATES * scale) // (10 * IDS), 1) * 10 * IDS
    state = "CPU of a StateActor's command on 200 bytes"
    sharded = "CPU of a local call of a ShardedActor, against a command"
    removal = f"{state} with the later removal of its record, against an event"
    lines = [
        await _cpu_line(f"{state}, against an event", directory, WithState, calls, target=1.2),
        await _cpu_line(removal, directory, WithState, calls, target=REMOVAL_TARGET, with_removal=True),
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


def _run_removal(database: str, scale: float, rounds: int) -> Iterator[dict[str, Any]]:
    with ExitStack() as stack:
        directory = stack.enter_context(scratch())
        server = None
        if database == "postgresql":
            server = stack.enter_context(running_server())
        for ids, has_keys in product((IDS, _scaled(MANY_IDS, scale)), (False, True)):
            load = Load(_scaled(CALLS, scale), ids, has_keys)
            yield from actorkit.run(_removal_lines(directory, server, load, rounds))


@click.command()
@click.option("--scale", default=1.0, help="Multiplies all sizes.")
@click.option("--removal", type=click.Choice(["sqlite", "postgresql"]), help="Measure only removal, on this database.")
@click.option("--rounds", default=ROUNDS, help="The rounds of each case of --removal.")
def main(scale: float, removal: str | None, rounds: int) -> None:
    """Print the figures."""
    logs.configure(level="WARNING")
    lines: Iterable[dict[str, Any]]
    if removal is None:
        lines = run(scale)
    else:
        lines = _run_removal(removal, scale, rounds)
    for line in lines:
        figures = f"{line['value']:,.1f} against {line['floor']:,.1f} {line['unit']}"
        click.echo(f"{line['question']}: {figures}, ratio {line['ratio']:.2f} (at most {line['target']:g})")


if __name__ == "__main__":
    main()
