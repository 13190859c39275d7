"""The CPU time that projections cost the node and PostgreSQL together, against hand-written SQL.

*Five tables*: ``CALLERS`` callers send commands, and five tables follow. The baseline sends the same commands, and then
upserts each entity's sum once into each of five tables, with asyncpg's ``executemany``.

*Rebuild*: a ``Projection`` whose handler takes lists is built from the journal. The baseline is its statement alone.
"""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import psutil
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

import actorkit
from actorkit import ActorSystem
from actorkit._base.postgres.driver import asyncpg
from actorkit.projection import Cause, Projection, Projections, Table, key, on
from bench.measure import interleaved, result
from bench.tables.tables import Reserved, Stock
from tests.support.postgres import PostgresServer, running_server

CALLERS, COMMANDS = 64, 20_000
REBUILT_EVENTS = 5_000
FEW_ENTITIES, MANY_ENTITIES = 64, 1_000
TABLES = 5
ROUNDS = 3
_CREATE = "CREATE TABLE {} (stock text PRIMARY KEY, held bigint NOT NULL)"
_UPSERT = "INSERT INTO {0} VALUES ({1}) ON CONFLICT (stock) DO UPDATE SET held = {0}.held + excluded.held"


def _table(number: int) -> type[Table]:
    class Held(Table, name=f"held{number}"):
        stock: str = key()
        held: int = 0

        @on(Reserved)
        def reserved(self, event: Reserved) -> None:
            self.held += event.units

    return Held


class Totals(Projection):
    """The units of each stock."""

    totals = sa.Table(
        "total", sa.MetaData(), sa.Column("stock", sa.Text, primary_key=True), sa.Column("held", sa.BigInteger)
    )

    @on(Reserved, many=True)
    async def reserved(self, events: list[Reserved], causes: list[Cause], db: AsyncConnection) -> None:
        rows = [{"stock": cause.entity, "held": event.units} for event, cause in zip(events, causes, strict=True)]
        await db.execute(sa.text(_UPSERT.format(self.totals, ":stock, :held")), rows)


class _Loads:
    """Each load gets a new database, and returns microseconds of CPU time for each event."""

    def __init__(self, server: PostgresServer, entities: int) -> None:
        self._entities = entities
        self._server = server
        self._postmaster = psutil.Process(int((server.data / "postmaster.pid").read_text().split()[0]))

    def _cpu_s(self) -> float:
        """Includes the server's processes that have ended."""
        times = self._postmaster.cpu_times()
        total_s = time.process_time() + times.children_user + times.children_system
        for child in self._postmaster.children():
            with open(f"/proc/{child.pid}/schedstat") as file:
                total_s += int(file.read().split()[0]) / 1e9
        return total_s

    def _us_since(self, began_s: float, events: int) -> float:
        return 1e6 * (self._cpu_s() - began_s) / events

    @asynccontextmanager
    async def _node(self) -> AsyncGenerator[tuple[ActorSystem, str]]:
        """Yields a node whose entities have one event each, and the URL of its database."""
        name = self._server.new_schema()
        self._server.make_database(name)
        url = self._server.url.replace("/postgres?", f"/{name}?")
        async with ActorSystem(url, entities=[Stock]) as system:
            await self._send(system, self._entities)
            yield system, url

    async def _send(self, system: ActorSystem, commands: int) -> None:
        numbers = iter(range(commands))

        async def call() -> None:
            for number in numbers:
                await system.get(Stock, str(number % self._entities)).reserve(1)

        await asyncio.gather(*(call() for _ in range(CALLERS)))

    async def tables(self) -> float:
        declared = [_table(number) for number in range(TABLES)]
        async with self._node() as (system, url), Projections(system, url, declared) as tables:
            await asyncio.gather(*map(tables.caught_up, declared))
            began_s = self._cpu_s()
            await self._send(system, COMMANDS)
            await asyncio.gather(*(tables.caught_up(each, "*", deadline_s=60) for each in declared))
            return self._us_since(began_s, COMMANDS)

    async def commands_and_upserts(self) -> float:
        names = [f"held{number}" for number in range(TABLES)]
        async with self._node() as (system, url), _connection(url, names) as db:
            began_s = self._cpu_s()
            await self._send(system, COMMANDS)
            await _upsert(db, names, [(str(number), COMMANDS // self._entities) for number in range(self._entities)])
            return self._us_since(began_s, COMMANDS)

    async def rebuild(self) -> float:
        totals = Totals()
        async with self._node() as (system, url):
            await self._send(system, REBUILT_EVENTS - self._entities)
            async with Projections(system, url, [totals]) as projections:
                began_s = self._cpu_s()
                await projections.caught_up(totals)
                return self._us_since(began_s, REBUILT_EVENTS)

    async def upserts(self) -> float:
        async with self._node() as (_, url), _connection(url, ["total"]) as db:
            began_s = self._cpu_s()
            await _upsert(db, ["total"], [(str(number % self._entities), 1) for number in range(REBUILT_EVENTS)])
            return self._us_since(began_s, REBUILT_EVENTS)


@asynccontextmanager
async def _connection(url: str, tables: Sequence[str]) -> AsyncGenerator[Any]:
    db = await asyncpg.connect(url)
    try:
        for name in tables:
            await db.execute(_CREATE.format(name))
        yield db
    finally:
        await db.close()


async def _upsert(db: Any, tables: Sequence[str], rows: Sequence[tuple[str, int]]) -> None:
    for name in tables:
        await db.executemany(_UPSERT.format(name, "$1, $2"), rows)


async def _measure(server: PostgresServer) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    for entities in (FEW_ENTITIES, MANY_ENTITIES):
        loads = _Loads(server, entities)
        fed = await interleaved(loads.tables, loads.commands_and_upserts, rounds=ROUNDS)
        what = f"CPU of a command that feeds five tables of {entities:,} rows, against hand-written upserts"
        lines.append(result(what, "µs", *fed, target=2.5, at_most=True))
    loads = _Loads(server, MANY_ENTITIES)
    rebuilt = await interleaved(loads.rebuild, loads.upserts, rounds=ROUNDS)
    what = "CPU of an event in a Projection's rebuild, against executemany"
    return [*lines, result(what, "µs", *rebuilt, target=4, at_most=True)]


def run() -> list[dict[str, Any]]:
    """Both loads."""
    with running_server() as server:
        return actorkit.run(_measure(server))


if __name__ == "__main__":
    print(json.dumps(run(), indent=2))
