"""The ``eventsourcing`` library on PostgreSQL. It is synchronous, so commands run in threads."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from urllib.parse import urlsplit

import psycopg
from eventsourcing.application import AggregateNotFoundError, Application
from eventsourcing.domain import Aggregate, event

from bench.compare.programs.harness import KEYS, STOCK, Program, SoldOut, serve

THREADS = 4
SETTINGS = {
    "AGGREGATE_CACHE_MAXSIZE": "0",  # unlimited
    # Both are safe here, because this process is the only writer and runs one command at a time per aggregate.
    "AGGREGATE_CACHE_FASTFORWARD": "n",
    "DEEPCOPY_FROM_AGGREGATE_CACHE": "n",
    "POSTGRES_ENABLE_DB_FUNCTIONS": "y",
    "POSTGRES_POOL_SIZE": str(THREADS),
}


class Stock(Aggregate):
    def __init__(self, key: int) -> None:
        self.key = key
        self.free = STOCK
        self.replies: dict[str, str] = {}

    @staticmethod
    def create_id(key: int) -> uuid.UUID:
        return uuid.UUID(int=key + 1)

    def reserve(self, units: int, request: str | None) -> str:
        if request in self.replies:
            return self.replies[request]
        if units > self.free:
            raise SoldOut
        reservation = uuid.uuid4().hex
        self._reserved(reservation, units, request)
        return reservation

    @event("Reserved")
    def _reserved(self, reservation: str, units: int, request: str | None) -> None:
        self.free -= units
        if request is not None:
            self.replies[request] = reservation


class Stocks(Application[uuid.UUID]):
    def reserve(self, key: int, units: int, request: str | None) -> str:
        try:
            stock = self.repository.get(Stock.create_id(key))
        except AggregateNotFoundError:
            stock = Stock(key)
        reservation = stock.reserve(units, request)
        self.save(stock)
        return reservation


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    url = urlsplit(database)
    connection = {"DBNAME": url.path[1:], "HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": "-"}
    environment = {f"POSTGRES_{name}": str(value) for name, value in connection.items()}
    stocks = Stocks(env={"PERSISTENCE_MODULE": "eventsourcing.postgres", **environment, **SETTINGS})
    locks = [asyncio.Lock() for _ in KEYS]
    loop = asyncio.get_running_loop()

    async def call(key: int, units: int, request: str | None = None) -> str:
        async with locks[key]:
            return await loop.run_in_executor(threads, stocks.reserve, key, units, request)

    async def stored() -> dict[int, int]:
        with psycopg.connect(database) as reader:
            rows = reader.execute("SELECT originator_id, count(*) FROM stocks_events GROUP BY originator_id")
            return {id.int - 1: events - 1 for id, events in rows}  # The first event creates the aggregate.

    with ThreadPoolExecutor(THREADS) as threads:
        yield Program(
            call,
            stored,
            keyed_call=call,
            packages=["eventsourcing", "psycopg"],
            settings={"threads": THREADS, **SETTINGS},
        )


if __name__ == "__main__":
    serve(start)
