"""How fast are the console's pages on a large journal, and what does an open console cost a node?

``python -m bench.operations.console --rows 10000 --events 5000`` runs a small size. Each line also has the CPU time
of a request, and its baseline: what the same answer costs through the store's own methods.
"""

import asyncio
import json
import random
import sqlite3
import statistics
import time
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp
import click
import msgspec

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Run, State, applies, command, field, logs, workflow
from actorkit._base.ids import shard_of
from actorkit._node.console.rendering import url
from actorkit.journal.engine.positions import POSITION_BITS
from actorkit.operations.access import read_token
from actorkit.persistence.records import Metadata, encode_metadata
from bench.measure import result, scratch

ROWS, EVENTS = 1_000_000, 100_000
REFRESH_S, REFRESHES = 5, 6
ROUNDS = 7


class Stocked(Event):
    item: str
    units: int


class Stock(State):
    units: int = 0
    items: dict[str, int] = field(default_factory=dict)

    @applies(Stocked)
    def stocked(self, event: Stocked) -> None:
        self.units += event.units
        self.items[event.item] = self.items.get(event.item, 0) + event.units


class Depot(PersistentActor[Stock, Stocked], name="depot"):
    @command
    def stock(self, item: str) -> None:
        self.emit(Stocked(item, 1))


@workflow
async def shipment(run: Run) -> None:
    pass


def _fill(file: Path, rows: int, events: int) -> None:
    """Adds two long streams without snapshots, and many stream names and finished runs."""
    metadata = encode_metadata(Metadata("0" * 32, "stock"))
    numbers = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?)"
    with closing(sqlite3.connect(file)) as db, db:
        for stream, items in (("depot/small", 100), ("depot/growing", events)):
            id, shard = db.execute("INSERT INTO stream(name) VALUES (?)", (stream,)).lastrowid, shard_of(stream, 256)
            (head,) = db.execute("SELECT head FROM shard WHERE shard = ?", (shard,)).fetchone()
            first = shard << POSITION_BITS | head
            db.executemany(
                """INSERT INTO record(log, stream, sequence, type, version, time_us, epoch, payload, metadata)
                VALUES (?, ?, ?, 'Stocked', 1, ?3, 1, ?, ?)""",
                (
                    (first + n, id, n, msgspec.msgpack.encode(Stocked(f"item-{n % items}", 1)), metadata)
                    for n in range(1, events + 1)
                ),
            )
            db.execute("UPDATE shard SET head = head + ? WHERE shard = ?", (events, shard))
        db.execute(f"{numbers} INSERT INTO stream(name) SELECT printf('depot/d-%07d', i) FROM n", (rows,))
        db.execute(
            f"""{numbers} INSERT INTO run SELECT printf('shipment/s-%07d', i), 'shipment',
            iif(i % 10, 'done', 'refused'), iif(i % 10, '', 'step' || i % 7), i, i, 0, '', NULL FROM n""",
            (rows,),
        )


async def _timed(work: Callable[[], Awaitable[object]]) -> tuple[float, float]:
    wall_s, cpu_s = time.perf_counter(), time.process_time()
    await work()
    return (time.perf_counter() - wall_s) * 1e3, (time.process_time() - cpu_s) * 1e3


async def _measure(directory: Path, rows: int, events: int, refreshes: int) -> list[dict[str, Any]]:
    journal, rng, lines = f"sqlite:///{directory}/console.db", random.Random(1), []
    async with ActorSystem(journal) as system:
        await system.get(Depot, "first").stock("pen")
        await system.get(shipment, "first")()
    _fill(directory / "console.db", rows, events)
    async with ActorSystem(journal, operations="127.0.0.1:0") as system, aiohttp.ClientSession() as session:
        bearer = {"Authorization": f"Bearer {await read_token(system.store)}"}

        async def get(path: str) -> None:
            async with session.get(system.console_url.removesuffix("/console") + path, headers=bearer) as response:
                assert response.status == 200, await response.text()
                await response.read()

        async def line(
            question: str, bound_ms: int, path: Callable[[], str], baseline: Callable[[], Awaitable[object]]
        ) -> None:
            """The first request counts too: nothing is cached for it."""
            walls, cpus = zip(*[await _timed(lambda: get(path())) for _ in range(ROUNDS)], strict=True)
            details = {"slowest_ms": max(walls), "cpu_ms": statistics.median(cpus), "first_cpu_ms": cpus[0]}
            details["baseline_ms"], details["baseline_cpu_ms"] = await _timed(baseline)
            lines.append(
                result(question, "ms", [statistics.median(walls)], [bound_ms], target=1, at_most=True, **details)
            )

        await system.served()
        await get(url("/sign-in"))
        for id in ("small", "growing"):

            def entity(id: str = id, **query: Any) -> str:
                return url("/entity", id=f"depot/{id}", **query)

            def slider(entity: Any = entity) -> str:
                return entity(version=rng.randint(1, events), part="state")

            def replay(id: str = id) -> Awaitable[object]:
                return system.state_at(Depot, id, version=events)

            await line(f"page of an entity with {events:,} events and a {id} state", 1_000, entity, replay)
            await line(f"its slider moved, with a {id} state", 200, slider, replay)
        text = f"{rows - 1:07d}"

        def scan() -> Awaitable[object]:
            return system.store.streams("depot", after="", limit=rows)

        count = system.store.count_runs
        await line(f"one of {rows:,} entities by a part of its id", 1_000, lambda: url("/entities", q=text), scan)
        await line(f"one of {rows:,} runs by a part of its id", 1_000, lambda: url("/runs", q=text), count)
        await line(f"{rows:,} runs filtered by phase", 1_000, lambda: url("/runs", phase="refused"), count)

        await get(url())
        begun_s = time.process_time()
        await asyncio.sleep(REFRESH_S)
        idle_s, begun_s = time.process_time() - begun_s, time.process_time()
        for _ in range(refreshes):
            await asyncio.gather(get(url()), asyncio.sleep(REFRESH_S))
        percent = ((time.process_time() - begun_s) / refreshes - idle_s) / REFRESH_S * 100
        question = "CPU that an open overview adds to an idle node"
        lines.append(result(question, "% of a core", [percent], [2], target=1, at_most=True, idle_s=idle_s))
    return lines


def run(rows: int = ROWS, events: int = EVENTS, refreshes: int = REFRESHES) -> list[dict[str, Any]]:
    with scratch() as directory:
        return actorkit.run(_measure(directory, rows, events, refreshes))


@click.command()
@click.option("--rows", type=click.IntRange(10), default=ROWS, show_default=True, help="Entities, and runs.")
@click.option("--events", type=click.IntRange(10), default=EVENTS, show_default=True)
@click.option("--refreshes", type=click.IntRange(1), default=REFRESHES, show_default=True)
def main(rows: int, events: int, refreshes: int) -> None:
    logs.configure(level="WARNING")
    print(json.dumps(run(rows, events, refreshes), indent=2))


if __name__ == "__main__":
    main()
