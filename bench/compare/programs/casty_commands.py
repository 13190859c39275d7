"""casty: one durable actor per stock, on its SQL store. It stores the actor's current state, not events."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta

from casty import ActorSystem, Askable, Context, actor
from casty.stores import SQL

from bench.compare.programs.harness import KEYS, STOCK, Program, SoldOut, serve

ASK_TIMEOUT_S = 60


@dataclass(frozen=True)
class Reserve(Askable[str | None]):
    units: int


@dataclass(frozen=True)
class Free(Askable[int]):
    pass


@actor(initial=STOCK, durable="write")
async def stock(ctx: Context[int, Reserve | Free]) -> None:
    async for message in ctx.inbox:
        match message:
            case Reserve(units) if units > ctx.state.value:
                message.reply_to.tell(None)
            case Reserve(units):
                await ctx.state.set(ctx.state.value - units)
                message.reply_to.tell(uuid.uuid4().hex)
            case Free():
                message.reply_to.tell(ctx.state.value)


@asynccontextmanager
async def start(database: str) -> AsyncIterator[Program]:
    async with SQL(database) as store, ActorSystem(store=store, ask_timeout=timedelta(seconds=ASK_TIMEOUT_S)) as system:
        stocks = [system.ref(stock, f"stock-{key}") for key in KEYS]

        async def call(key: int, units: int) -> str:
            reservation = await stocks[key].ask(Reserve(units))
            if reservation is None:
                raise SoldOut
            return reservation

        async def stored() -> dict[int, int]:
            free = await asyncio.gather(*(each.ask(Free()) for each in stocks))
            return {key: STOCK - free[key] for key in KEYS}

        yield Program(call, stored, packages=["casty"], settings={"durable": "write", "ask_timeout_s": ASK_TIMEOUT_S})


if __name__ == "__main__":
    serve(start)
