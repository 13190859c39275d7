"""How much of their speed do entities keep when every command has an idempotency key, and they have millions of keys?

The keys are random UUIDs, the worst case for an index. The journal is first filled with keyed records through the
interface for copies. A node then starts on it, and takes keyed commands for 30 s and keyless ones for 30 s. A rate is
that of the last third, except for the first 10 s after the start.

Another case restarts an entity that has a million keys, half of them archived, and watches it load its key filter.

``python -m bench.commands.keys sqlite 1`` measures one case. For the last one, pass ``load`` instead of ``1``.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from typing import Any

import actorkit
from actorkit import ActorSystem, CallError
from actorkit._base.ids import shard_of
from actorkit.journal.archive import archive_journal
from actorkit.journal.engine.checks import INT64_MAX
from actorkit.journal.urls import journal_from_url
from actorkit.persistence.records import encode_outcome
from bench.measure import resident_mib, result, scratch
from bench.pools import Counter
from tests.support.postgres import running_server

KEYS = {1: 1_000_000, 1_000: 5_000_000}
"""The number of stored keys, by the number of entities."""
IN_FLIGHT = 1_000
SECONDS = 30
ROWS_AT_ONCE = 20_000
TARGET = 0.6
TARGET_AFTER_START = 0.3
TARGET_MB_PER_MILLION = 32
KEYS_SPAN = timedelta(hours=20)
"""The age of each entity's oldest key."""
LOAD_CALLERS = 64
TARGET_LOAD_S = 30
TARGET_STALL_MS = 50


def new_key() -> str:
    """A key that looks like a random UUID, at a fraction of the cost of ``uuid4()``."""
    return os.urandom(18).hex()


async def fill(
    url: str, entities: int, keys: int, *, age: timedelta = timedelta(0), make_key: Callable[[], str] = new_key
) -> None:
    """Stores ``keys`` in all. The newest ones have this ``age``."""
    store = journal_from_url(url)
    await store.open(None)
    outcome = encode_outcome(bytes(16), b"\xa0")
    now_us = time.time_ns() // 1000 - age // timedelta(microseconds=1)
    step_us = KEYS_SPAN // timedelta(microseconds=1) // (keys // entities)
    heads: dict[int, int] = {}
    for number in range(entities):
        stream = f"Counter/pool-{number}"
        shard = shard_of(stream, store.shards)
        for done in range(0, keys // entities, ROWS_AT_ONCE):
            head = heads.get(shard, 0)
            heads[shard] = head + min(ROWS_AT_ONCE, keys // entities - done)
            rows = [
                (shard, position, stream.encode(), 0, b"", 0, b"", at_us, 0, b"\x92\xa0\xa0", key.encode(), outcome)
                for position in range(head + 1, heads[shard] + 1)
                for key, at_us in [(make_key(), now_us - step_us * (keys // entities - done - position + head))]
            ]
            await store.rows.add_rows("record", rows)
    await store.close()


async def load(pools: list[Any], *, keyed: bool) -> tuple[list[int], int]:
    """Returns the number of replies in each third of the time, and the number of calls that failed."""
    replies, failures, running = 0, 0, True

    async def caller(pool: Any) -> None:
        nonlocal replies, failures
        while running:
            try:
                await (pool.reserve.options(idempotency_key=new_key()) if keyed else pool.reserve)(1)
                replies += 1
            except CallError:
                failures += 1

    callers = asyncio.gather(*(caller(pools[number % len(pools)]) for number in range(IN_FLIGHT)))
    thirds, begin_s = [], time.monotonic()
    for third in (1, 2, 3):
        await asyncio.sleep(begin_s + third * SECONDS / 3 - time.monotonic())
        thirds.append(replies - sum(thirds))
    running = False
    await callers
    return thirds, failures


async def measure(engine: str, url: str, entities: int) -> list[dict[str, Any]]:
    async with ActorSystem(url) as system:
        pools = [system.get(Counter, f"pool-{number}") for number in range(entities)]
        before_mib = resident_mib()
        keyed, failures = await load(pools, keyed=True)
        added_mb = (resident_mib() - before_mib) * 1.049
        keyless, _ = await load(pools, keyed=False)
        stored = sum([await system.store.count_keys(f"Counter/pool-{n}", since_us=0) for n in range(entities)])
    assert stored >= KEYS[entities] + sum(keyed), "the filled keys belong to the measured entities"
    case = f"{'one entity' if entities == 1 else f'{entities:,} entities'} with {KEYS[entities]:,} keys on {engine}"
    first, last, baseline = ([count * 3 / SECONDS] for count in (keyed[0], keyed[-1], keyless[-1]))
    return [
        result(f"keyed commands, {case}, against keyless ones", "1/s", last, baseline, target=TARGET),
        result("the same in the first 10 s", "1/s", first, baseline, target=TARGET_AFTER_START),
        result("keyed calls that failed", "calls", [failures], [1], target=0, at_most=True),
        result(
            "memory that the node added under load, for each million keys",
            "MB",
            [added_mb / stored * 1e6],
            [TARGET_MB_PER_MILLION],
            target=1,
            at_most=True,
        ),
    ]


async def archive_half(url: str, to: str) -> None:
    store = journal_from_url(url)
    await store.open(None)
    # The archiver takes only old records, so it is given a later time.
    age = timedelta(days=2)
    await archive_journal(store, to=to, older_than=age, now=datetime.now(UTC) + age - KEYS_SPAN / 2)
    await store.close()


async def measure_load(engine: str, url: str) -> list[dict[str, Any]]:
    """Stalls are in the CPU time of the loop's thread, so other processes do not lengthen them."""
    async with ActorSystem(url) as system:
        reserve, is_running, stall_s = system.get(Counter, "pool-0").reserve, True, 0.0

        async def caller() -> None:
            while is_running:
                await reserve.options(idempotency_key=new_key(), deadline_s=60)(1)

        begun_s = time.monotonic()
        await reserve.options(idempotency_key=new_key())(1)
        [entity] = system.region.memory.here.values()
        assert entity.gate.keys is not None
        key_filter = entity.gate.keys.filter
        callers = asyncio.gather(*(caller() for _ in range(LOAD_CALLERS)))
        while key_filter.since_us == INT64_MAX:
            before_s = time.thread_time()
            await asyncio.sleep(0.001)
            stall_s = max(stall_s, time.thread_time() - before_s)
        load_s, size_mb = time.monotonic() - begun_s, system.region.services.memory.keys_bytes / 1e6
        assert size_mb > 4 * KEYS[1] / 1e6, "the filter has the archived keys too"
        looked_up, commands = key_filter.looked_up, system.region.services.counters.commands
        await asyncio.sleep(3)
        is_running = False
        await callers
        share = (key_filter.looked_up - looked_up) / (system.region.services.counters.commands - commands)
    case = f"{KEYS[1]:,} keys on {engine}, half of them archived"
    return [
        result(f"time until new keys need no read, {case}", "s", [load_s], [TARGET_LOAD_S], target=1, at_most=True),
        result("longest stall of the loop meanwhile", "ms", [stall_s * 1e3], [TARGET_STALL_MS], target=1, at_most=True),
        result("memory of the filter", "MB", [size_mb], [TARGET_MB_PER_MILLION], target=1, at_most=True),
        result("new keys that are still looked up", "%", [share * 100], [1], target=0.1, at_most=True),
    ]


@contextmanager
def new_journal(engine: str) -> Iterator[str]:
    if engine == "sqlite":
        with scratch() as directory:
            yield f"sqlite:///{directory / 'keys.db'}"
    else:
        with running_server() as server:
            yield f"{server.url}&schema={server.new_schema()}"


def run_case(engine: str, entities: int) -> list[dict[str, Any]]:
    with new_journal(engine) as url:
        actorkit.run(fill(url, entities, KEYS[entities]))
        return actorkit.run(measure(engine, url, entities))


def run_load(engine: str) -> list[dict[str, Any]]:
    with new_journal(engine) as url, scratch() as directory:
        actorkit.run(fill(url, 1, KEYS[1]))
        actorkit.run(archive_half(url, str(directory)))
        return actorkit.run(measure_load(engine, url))


def run() -> list[dict[str, Any]]:
    """All cases."""
    lines: list[dict[str, Any]] = []
    for engine in ("sqlite", "postgresql"):
        lines += [line for entities in KEYS for line in run_case(engine, entities)]
        lines += run_load(engine)
    return lines


if __name__ == "__main__":
    if sys.argv[2:] == ["load"]:
        print(json.dumps(run_load(sys.argv[1]), indent=2))
    else:
        print(json.dumps(run_case(sys.argv[1], int(sys.argv[2])) if sys.argv[1:] else run(), indent=2))
