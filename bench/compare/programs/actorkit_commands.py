"""actorkit: one entity per stock, with the default settings."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import actorkit
from actorkit import ActorSystem, Event, PersistentActor, Rejected, State, applies, command, query
from bench.compare.programs.harness import KEYS, STOCK, Program, serve


class Reserved(Event):
    reservation: str
    units: int


class StockState(State):
    free: int = STOCK

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.free -= event.units


class Stock(PersistentActor[StockState, Reserved]):
    @command
    def reserve(self, units: int) -> str:
        if units > self.state.free:
            raise Rejected("sold out")
        reservation = self.context.new_id()
        self.emit(Reserved(reservation, units))
        return reservation

    @query
    def free(self) -> int:
        return self.state.free


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    async with ActorSystem(database) as system:
        stocks = [system.get(Stock, f"stock-{key}") for key in KEYS]

        async def stored() -> dict[int, int]:
            free = await asyncio.gather(*(stock.free.options(deadline_s=60)() for stock in stocks))
            return {key: STOCK - free[key] for key in KEYS}

        yield Program(
            call=lambda key, units: stocks[key].reserve(units),
            keyed_call=lambda key, units, request: stocks[key].reserve.options(idempotency_key=request)(units),
            stored=stored,
            rejection=Rejected,
            versions={"actorkit": actorkit.__version__},
            packages=["asyncpg"],
            settings={},
        )


if __name__ == "__main__":
    serve(start, run=actorkit.run)
