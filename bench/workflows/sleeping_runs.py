"""A million runs of a workflow sleep. How long does a start take, and how much memory?

They are written by the store, as their histories would have written them, since a million starts take minutes.
"""

import asyncio
import time
from pathlib import Path
from typing import Any

import actorkit
from actorkit import ActorSystem, Run, workflow
from actorkit._base.ids import shard_of
from actorkit.journal.protocols import Append, NewEvent
from actorkit.journal.records import Acquired, Appended, Reminder, RunNote
from actorkit.journal.sqlite import SqliteJournal
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import StoredCall, encode_stored_call
from actorkit.workflow.events import Began, Waits
from bench.measure import resident_mib, result, scratch

RUNS = 1_000_000
BATCH = 5_000
READY_BOUND_S = 5.0
MEMORY_BOUND_MIB = 100


@workflow
async def sleep(run: Run, seconds: float) -> float:
    """Sleeps."""
    await asyncio.sleep(seconds)
    return seconds


async def _write(path: Path) -> None:
    store = SqliteJournal(path)
    await store.open(None)
    await store.heartbeat("writer", b"", joins=True)
    epochs = {
        shard.shard: shard.epoch
        for shard in await store.acquire(range(store.shards), owner="writer")
        if isinstance(shard, Acquired)
    }
    now_us, codec = time.time_ns() // 1000, entity_type_of(sleep.runs).codec
    wake_us = now_us + 30 * 24 * 3600 * 10**6
    beginning = sleep.beginning(30 * 24 * 3600.0)
    began = codec.encode(Began(1, beginning.arguments, beginning.digest, 1, 1, now_us))[0]
    waits = codec.encode(Waits((), True))[0]
    events = (NewEvent("Began", 1, began), NewEvent("Waits", 1, waits))
    for first in range(0, RUNS, BATCH):
        batch: list[Append] = []
        for number in range(first, first + BATCH):
            stream = f"sleep/{number}"
            shard = shard_of(stream, store.shards)
            call = encode_stored_call(StoredCall(stream, "go_on", b"\x80"))
            reminders = (Reminder("go on", wake_us, call),)
            note = RunNote("waiting", active=False)
            batch.append(Append(shard, epochs[shard], stream, 0, events, now_us, b"", reminders=reminders, run=note))
        results = await store.append(batch)
        assert all(isinstance(each, Appended) for each in results)
    await store.leave("writer")
    await store.close()


async def _measure(path: Path) -> list[dict[str, Any]]:
    before = resident_mib()
    begin_s = time.perf_counter()
    async with ActorSystem(f"sqlite:///{path}") as system:
        await system.served()
        assert await system.get(sleep, "new")(0.0) == 0.0
        ready_s = time.perf_counter() - begin_s
        await asyncio.sleep(2.0)
        more = resident_mib() - before
        assert system.runner.under_way == 0
    what = f"with {RUNS:,} runs that sleep"
    return [
        result(f"a start {what}, until a new run has ended", "s", [ready_s], [READY_BOUND_S], target=1.0, at_most=True),
        result(f"memory {what}", "MiB", [more], [MEMORY_BOUND_MIB], target=1.0, at_most=True),
    ]


def run() -> list[dict[str, Any]]:
    """Both questions."""
    with scratch() as directory:
        path = directory / "sleeping.db"
        asyncio.run(_write(path))
        return actorkit.run(_measure(path))
