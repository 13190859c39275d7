"""An application that uses what release 0.3.0 stores for the first time."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import ClassVar

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from actorkit import (
    Event,
    Limit,
    PersistentActor,
    Rejected,
    Request,
    Rule,
    Run,
    State,
    StepAttempt,
    Workers,
    applies,
    by,
    command,
    dependency,
    field,
    inject,
    published,
    query,
    step,
    step_hook,
    step_key,
    workflow,
)
from actorkit.sql import AsyncTransaction


class World:
    """The state outside the journal."""

    mended = False
    """False while write.py runs, so that work stays pending."""
    shop_url = ""
    steps: ClassVar[list[str]] = []
    """The step functions that have run in this process."""
    keys: ClassVar[dict[str, str]] = {}
    """The step key of each card that ``charge`` was called for."""


class Moved(Event, name="moved"):
    cents: int
    note: str


class Account(State):
    cents: int = 0
    notes: list[str] = field(default_factory=list)

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.cents += event.cents
        if event.note:
            self.notes.append(event.note)


class TooLittle(Rejected, code="too-little"):
    pass


@dataclass(frozen=True)
class Summary:
    cents: int
    is_empty: bool


class Wallet(PersistentActor[Account, Moved], name="wallet"):
    @command
    def move(self, cents: int, note: str = "") -> int:
        if self.state.cents + cents < 0:
            raise TooLittle(f"{self.entity_id} has only {self.state.cents}")
        self.emit(Moved(cents, note))
        return self.state.cents

    @command
    def save(self, coins: int) -> None:
        for _ in range(coins):
            self.emit(Moved(1, ""))

    @command
    def post(self, to: str, notes: list[str]) -> None:
        """Send one cent for each note."""
        for note in notes:
            self.emit(Moved(-1, ""))
            self.send(self.get(Wallet, to).receive(note))

    @command
    def receive(self, note: str) -> None:
        if note.startswith("late") and not World.mended:
            raise RuntimeError("not mended yet")
        self.emit(Moved(1, note))

    @command
    def later(self, note: str, hours: int) -> None:
        self.remind(note, self.move(0, note), after=timedelta(hours=hours))

    @command
    def close(self) -> None:
        self.delete()

    @query
    def balance(self) -> int:
        return self.state.cents

    @query
    def notes(self) -> list[str]:
        return self.state.notes

    @published(indexes=[by("is_empty")])
    def summary(self) -> Summary:
        return Summary(self.state.cents, self.state.cents == 0)


@step
async def pack(item: str) -> str:
    World.steps.append(f"pack {item}")
    return f"{item} packed"


@workflow
async def parcel(run: Run, item: str) -> str:
    return await pack(item)


@workflow
async def order(run: Run, item: str) -> str:
    """Has attributes, a transaction with a compensation, and a child."""
    buyer = run.get(Wallet, "buyer")
    seller = run.get(Wallet, "seller")
    await run.do(
        run.atomically(buyer.move(-10), seller.move(10)), undo=run.atomically(seller.move(-10), buyer.move(10))
    )
    packed = await run.get(parcel, f"for-{run.id}")(item)
    run.set_attributes(stage="packed")
    courier = await run.wait(str)
    run.set_attributes(stage="sent")
    return f"{packed} for {run.original_id}, sent by {courier} as {run.id}"


@workflow
async def greeting(run: Run) -> str:
    """write.py pauses this whole workflow."""
    return await pack("card")


@dataclass
class Rename(Request[str]):
    title: str


@workflow
async def film(run: Run, title: str) -> str:
    """Answers one request at once, and a second one only after a signal."""
    async with run.receive(Rename) as request:
        request.reply(title)
        title = request.value.title
    await run.wait(bool)
    async with run.receive(Rename) as request:
        request.reply(title)
    return request.value.title


@step(attempts=1, hold=True)
async def charge(card: str) -> str:
    World.keys[card] = step_key()
    if not World.mended:
        raise OSError("the bank is down")
    return f"{card} charged"


@workflow
async def payment(run: Run, card: str) -> str:
    return await charge(card)


cpu = Workers("cpu")


@step(on=cpu)
async def encode(clip: str) -> str:
    World.steps.append(f"encode {clip}")
    return f"{clip} encoded"


@workflow
async def album(run: Run) -> list[str]:
    first = await encode("first")
    await run.wait(bool)
    return [first, await encode.options(priority=2)("second")]


gate = Limit("gate", total=Rule(at_once=3), hold_at_most=timedelta(days=30))


@workflow
async def visit(run: Run) -> str:
    async with gate(run):
        return await pack("gift")


@workflow
async def report(run: Run, tick: datetime) -> None:
    """Never ends, so that its schedule's timeout cancels it."""
    await run.wait(bool)


@dependency
async def shop() -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(World.shop_url)
    async with engine.begin() as connection:
        await connection.execute(text("CREATE TABLE IF NOT EXISTS booking (cents INTEGER)"))
    yield engine
    await engine.dispose()


db = AsyncTransaction(shop)


@step
async def book(cents: int, session: AsyncSession = inject(db)) -> int:
    World.steps.append(f"book {cents}")
    await session.execute(text("INSERT INTO booking VALUES (:cents)"), {"cents": cents})
    return (await session.execute(text("SELECT sum(cents) FROM booking"))).scalar_one()


@step_hook
async def lose_the_result(attempt: StepAttempt) -> AsyncIterator[None]:
    """Keep the result of ``book`` out of the journal, as if the node had died after the SQL commit."""
    yield
    if attempt.run == "invoice/i" and not World.mended:
        World.steps.append("book committed")
        await asyncio.Event().wait()


@workflow
async def invoice(run: Run) -> list[int]:
    return [await book(30), await book(12)]
