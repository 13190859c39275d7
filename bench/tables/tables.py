"""A table that follows from events, each once: how fast, against bare upserts of the same rows? How far behind is it?

*Filled*: the journal has ``EVENTS`` events of ``ENTITIES`` entities, in random order, and a table is made from them.
The floor upserts a row for each event by SQLAlchemy, as many in a transaction, and reads nothing.

*Behind*: ``RATE`` commands a second on ``LIVE`` entities, and from some of their answers on until the table has them,
all in one process.
"""

import asyncio
import json
import random
import time
from itertools import count
from pathlib import Path
from typing import Any

import sqlalchemy as sa

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit._base.ids import shard_of
from actorkit.journal.protocols import Append, NewEvent
from actorkit.journal.records import Acquired, Appended
from actorkit.journal.sqlite import SqliteJournal
from actorkit.persistence.declaration import entity_type_of
from actorkit.persistence.records import Metadata, encode_metadata
from actorkit.projection import Projections, ProjectionSettings, Table, key, on
from actorkit.projection.database.engine import engine_of
from actorkit.projection.database.kept import upsert
from bench.measure import interleaved, result, scratch
from tests.support.postgres import running_server

EVENTS, ENTITIES = 100_000, 20_000
APPENDS = 5_000
ROUNDS = 3
TARGET = 0.5
LIVE, RATE, SAMPLES, LAG_S, LAG_BOUND_MS = 2_000, 2_000, 500, 15.0, 250.0
IN_TRANSACTION = ProjectionSettings().events_max
_METADATA = encode_metadata(Metadata("0123456789abcdef", "reserve"))


class Reserved(Event):
    """Units are held."""

    units: int


class Held(State):
    """All that is held."""

    units: int = 0

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.units += event.units


class Stock(PersistentActor[Held, Reserved]):
    """Holds units."""

    @command
    def reserve(self, units: int) -> None:
        self.emit(Reserved(units))


class Occupancy(Table):
    """What each has held and how often."""

    stock: str = key()
    held: int = 0
    times: int = 0
    name: str = "a pool"

    @on(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.held += event.units
        self.times += 1


async def write(path: Path, events: int, entities: int) -> None:
    """A journal as commands would have written it, since millions of these take minutes."""
    store = SqliteJournal(path)
    await store.open(None)
    await store.heartbeat("writer", b"", joins=True)
    acquired = await store.acquire(range(store.shards), owner="writer")
    epochs = {shard.shard: shard.epoch for shard in acquired if isinstance(shard, Acquired)}
    codec, now_us, chosen = entity_type_of(Stock).codec, time.time_ns() // 1000, random.Random(1)
    one, sequences = (NewEvent(Reserved.event_name, 1, codec.encode(Reserved(1))[0]),), [0] * entities
    for _ in range(0, events, APPENDS):
        batch: list[Append] = []
        for number in chosen.sample(range(entities), APPENDS):
            stream = f"{Stock.entity_type.name}/{number}"
            shard = shard_of(stream, store.shards)
            batch.append(Append(shard, epochs[shard], stream, sequences[number], one, now_us, _METADATA))
            sequences[number] += 1
        assert all(isinstance(each, Appended) for each in await store.append(batch))
    await store.leave("writer")
    await store.close()


async def _filled(journal: Path, url: str) -> float:
    """Events a second; everything begins anew."""
    async with Projections(f"sqlite:///{journal}", url, [Occupancy]) as projections:
        begin_s = time.perf_counter()
        await projections.caught_up(Occupancy)
        return EVENTS / (time.perf_counter() - begin_s)


async def _bare(url: str) -> float:
    """Upserts a row for each event, as many in a transaction, and reads nothing."""
    table = sa.Table(
        "bare",
        sa.MetaData(),
        sa.Column("stock", sa.Text, primary_key=True),
        sa.Column("held", sa.BigInteger, nullable=False),
        sa.Column("times", sa.BigInteger, nullable=False),
        sa.Column("name", sa.Text, nullable=False),
    )
    chosen = random.Random(1)
    numbers = [number for _ in range(0, EVENTS, APPENDS) for number in chosen.sample(range(ENTITIES), APPENDS)]
    rows = [{"stock": str(number), "held": 5, "times": 5, "name": "a pool"} for number in numbers]
    engine = engine_of(url)
    async with engine.begin() as db:
        await db.run_sync(table.metadata.create_all)
    begin_s = time.perf_counter()
    for first in range(0, EVENTS, IN_TRANSACTION):
        async with engine.begin() as db:
            await db.execute(upsert(engine.dialect.name, table), rows[first : first + IN_TRANSACTION])
    took_s = time.perf_counter() - begin_s
    await engine.dispose()
    return EVENTS / took_s


async def _fill(directory: Path) -> list[dict[str, Any]]:
    journal, files = directory / "stocks.db", count()
    await write(journal, EVENTS, ENTITIES)

    def new_file() -> str:
        return f"sqlite:///{directory}/{next(files)}.db"

    sqlite = await interleaved(lambda: _filled(journal, new_file()), lambda: _bare(new_file()), rounds=ROUNDS)
    with running_server() as server:

        def new_database() -> str:
            name = server.new_schema()
            server.make_database(name)
            return server.url.replace("/postgres?", f"/{name}?")

        postgres = await interleaved(
            lambda: _filled(journal, new_database()), lambda: _bare(new_database()), rounds=ROUNDS
        )
    against = "events, each once, against bare upserts of the same rows"
    return [
        result(f"a table on SQLite, {against}", "1/s", *sqlite, target=TARGET),
        result(f"a table on PostgreSQL, {against}", "1/s", *postgres, target=TARGET),
    ]


async def _behind(directory: Path) -> dict[str, Any]:
    lags_ms: list[float] = []

    async def sample(number: int) -> None:
        begin_s = time.perf_counter()
        await projections.reached(Occupancy, str(number), deadline_s=60)
        lags_ms.append(1e3 * (time.perf_counter() - begin_s))

    async with (
        ActorSystem(f"sqlite:///{directory}/live.db") as system,
        Projections(system, f"sqlite:///{directory}/behind.db", [Occupancy]) as projections,
        asyncio.TaskGroup() as group,
    ):
        stocks = [system.get(Stock, str(number)) for number in range(LIVE)]
        begin_s, sent, every = time.perf_counter(), 0, int(RATE * LAG_S) // SAMPLES

        async def reserve(number: int) -> None:
            await stocks[number % LIVE].reserve(1)
            # Not while all of them come into memory.
            if number > LIVE and number % every == 0:
                await sample(number % LIVE)

        while (now_s := time.perf_counter() - begin_s) < LAG_S:
            while sent < now_s * RATE:
                group.create_task(reserve(sent))
                sent += 1
            await asyncio.sleep(0.002)
    lags_ms.sort()
    p99 = lags_ms[int(0.99 * len(lags_ms))]
    what = f"from an answer until the table has it, p99, at {RATE:,} commands a second"
    return result(what, "ms", [p99], [LAG_BOUND_MS], target=1.0, at_most=True, median_ms=lags_ms[len(lags_ms) // 2])


def run() -> list[dict[str, Any]]:
    """Both questions."""
    with scratch() as directory:
        return [*actorkit.run(_fill(directory)), actorkit.run(_behind(directory))]


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
