"""How much does archiving shrink a SQLite journal, how fast is it, and what does it cost writers and rebuilds?

The journal has 100 events for each entity, in random order. The archiver is a process of its own, as it is in use.
Run ``python -m bench.storage.archive --events 1000000 --only size`` for the size of a million events.
"""

import asyncio
import json
import random
import shutil
import time
from datetime import timedelta
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import click

import actorkit
from actorkit import ActorSystem, logs
from actorkit._base.ids import shard_of
from actorkit.journal.archive import archive_journal
from actorkit.journal.protocols import Append, NewEvent
from actorkit.journal.records import Appended
from actorkit.journal.sqlite import SqliteJournal
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import Metadata, encode_metadata
from actorkit.projection import Projections
from bench.commands.durable_commands import ENTITIES, commands
from bench.measure import resident_mib, result, scratch
from bench.pools import Counter
from bench.tables.tables import Occupancy, Reserved, Stock

EVENTS = 200_000
EVENTS_EACH = 100
PARTS = ("size", "writers", "rebuild")
MEMORY_BOUND_MIB = 20.0
"""The archiver's memory may grow by this much from a third of each phase to its end."""


async def _write(path: Path, events: int) -> None:
    """Writes year-old events in bulk. Command ids are random, as real ones are, so they do not compress."""
    store, chosen = SqliteJournal(path), random.Random(1)
    await store.open(None)
    await store.heartbeat("writer", b"", joins=True)
    await store.acquire(range(store.shards), owner="writer")
    codec, time_us = entity_type_of(Stock).codec, time.time_ns() // 1000 - 365 * 86_400_000_000
    streams = [f"{entity_type_of(Stock).name}/{number}" for number in range(events // EVENTS_EACH)]
    for sequence in range(EVENTS_EACH):
        batch: list[Append] = []
        for stream in chosen.sample(streams, len(streams)):
            time_us += chosen.randrange(1_000_000)
            event = NewEvent(Reserved.event_name, 1, codec.encode(Reserved(chosen.randrange(1, 100)))[0])
            metadata = encode_metadata(Metadata(chosen.randbytes(16).hex(), "reserve", stamp=time_us))
            batch.append(Append(shard_of(stream, store.shards), 1, stream, sequence, (event,), time_us, metadata))
        assert all(isinstance(each, Appended) for each in await store.append(batch))
    await store.leave("writer")
    await store.close()


def _archiver(journal: Path, report: Connection) -> None:
    """Sends a message when it begins to delete rows, which is what writers notice most, and then the measurements."""

    async def archive() -> dict[str, float]:
        store, memory = SqliteJournal(journal), dict[str, list[float]]()

        def progress(task: str, done: int, total: int) -> None:
            if task == "deleted" and task not in memory:
                report.send("deleting")
            memory.setdefault(task, []).append(resident_mib())

        await store.open(None)
        begin_s, cpu_s = time.perf_counter(), time.process_time()
        moved = await archive_journal(store, to=journal.with_suffix(""), older_than=timedelta(90), progress=progress)
        wall_s, cpu_s = time.perf_counter() - begin_s, time.process_time() - cpu_s
        await store.archive.index.compact()
        await store.close()
        return {
            "per_second": moved.records / wall_s,
            "cpu_us_each": cpu_s / moved.records * 1e6,
            "archive_mb": moved.size_bytes / 1e6,
            "resident_mib": max(map(max, memory.values())),
            "grown_mib": max(max(each) - max(each[: len(each) // 3 + 1]) for each in memory.values()),
        }

    logs.configure(level="WARNING")
    report.send(asyncio.run(archive()))


def _start_archiver(journal: Path) -> tuple[Any, Connection]:
    context = get_context("spawn")
    reports, report = context.Pipe()
    process = context.Process(target=_archiver, args=(journal, report), daemon=True)
    process.start()
    report.close()
    return process, reports


async def _writers(journal: Path) -> dict[str, Any]:
    """Measures before, during and after. The archiver is killed, because a paused one could hold the write lock."""
    async with ActorSystem(f"sqlite:///{journal}") as system:
        entities = [system.get(Counter, str(number)) for number in range(ENTITIES)]
        await commands(entities)
        alone = [await commands(entities)]
        process, reports = _start_archiver(journal)
        try:
            deleting = asyncio.ensure_future(asyncio.to_thread(reports.recv))
            while not deleting.done():
                # Without appends, the archiver would not pause, and would finish too early.
                await entities[0].reserve(1)
                await asyncio.sleep(0.05)
            beside = [await commands(entities) for _ in range(2)]
            overlapped = not reports.poll()
        finally:
            process.kill()
            process.join()
        alone.append(await commands(entities))
    return result("durable commands while the journal is archived", "1/s", beside, alone, target=0.8, valid=overlapped)


async def _rebuild(journal: Path, events: int) -> tuple[float, float]:
    """Returns events per second, and microseconds of processor time per event."""
    async with Projections(f"sqlite:///{journal}", f"sqlite:///{journal}.tables", [Occupancy]) as projections:
        begin_s, cpu_s = time.perf_counter(), time.process_time()
        await projections.caught_up(Occupancy)
        return events / (time.perf_counter() - begin_s), (time.process_time() - cpu_s) / events * 1e6


def run(events: int = EVENTS, parts: tuple[str, ...] = PARTS) -> list[dict[str, Any]]:
    with scratch() as directory:
        whole, archived = directory / "whole.db", directory / "archived.db"
        asyncio.run(_write(whole, events))
        lines: list[dict[str, Any]] = []
        if "size" in parts or "rebuild" in parts:
            shutil.copy(whole, archived)
            process, reports = _start_archiver(archived)
            reports.recv()
            measured: dict[str, Any] = reports.recv()
            process.join()
            sizes = [archived.stat().st_size / 1e6], [whole.stat().st_size / 1e6]
            grown = [max(measured["grown_mib"], 0.1)], [MEMORY_BOUND_MIB]
            lines += [
                result(f"database after archiving {events:,} events", "MB", *sizes, target=0.2, at_most=True),
                result("events archived", "1/s", [measured["per_second"]], [20_000], target=1.0, **measured),
                result("memory that the archiver gains", "MiB", *grown, target=1.0, at_most=True),
            ]
        if "rebuild" in parts:
            (cold, cold_us), (hot, hot_us) = (actorkit.run(_rebuild(each, events)) for each in (archived, whole))
            question = "rebuild from an archive in a directory, against one from the database"
            lines.append(result(question, "1/s", [cold], [hot], target=0.5, cpu_us_each=[cold_us, hot_us]))
        if "writers" in parts:
            lines.append(actorkit.run(_writers(whole)))
        return lines


@click.command()
@click.option("--events", type=click.IntRange(EVENTS_EACH), default=EVENTS, show_default=True)
@click.option("--only", type=click.Choice(PARTS), multiple=True)
def main(events: int, only: tuple[str, ...]) -> None:
    logs.configure(level="WARNING")
    print(json.dumps(run(events, only or PARTS), indent=2))


if __name__ == "__main__":
    main()
