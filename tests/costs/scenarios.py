"""The operations that have a budget. Each function performs the operation once; ``number`` differs on each call."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from decimal import Decimal
from typing import NamedTuple

from msgspec import Struct

from actorkit import (
    ActorSystem,
    Event,
    PersistentActor,
    Run,
    State,
    Transaction,
    applies,
    command,
    query,
    step,
    workflow,
)
from actorkit.journal.postgres.packing import PackedRecords
from actorkit.journal.records import Append, NewEvent
from examples.capacity_service.domain import PoolChange
from examples.capacity_service.entity import Pool


class Added(Event):
    units: int


class Total(State):
    units: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.units += event.units


class Line(Struct):
    article: str
    units: int
    price: Decimal
    at: datetime
    note: str = ""


LINES = [Line(f"article-{n}", n, Decimal(f"{n}.50"), datetime(2030, 1, 1, n % 24, tzinfo=UTC)) for n in range(200)]


class Importer(PersistentActor[Total, Added], name="budgeted-importer"):
    @command
    def take(self, lines: list[Line]) -> int:
        self.emit(Added(len(lines)))
        return self.state.units


class Tally(PersistentActor[Total, Added], name="budgeted-tally"):
    @command
    def add(self, units: int) -> int:
        self.emit(Added(units))
        return self.state.units

    @command
    def pass_on(self, units: int) -> None:
        self.emit(Added(-units))
        self.send(self.get(Tally, "receiver").add(units))

    @query
    def units(self) -> int:
        return self.state.units


@step
async def double(units: int) -> int:
    return 2 * units


@workflow(name="budgeted-commands")
async def three_commands(run: Run) -> int:
    await run.get(Tally, "first").add(1)
    await run.get(Tally, "second").add(1)
    return await run.get(Tally, "third").add(1)


@workflow(name="budgeted-steps")
async def three_steps(run: Run) -> int:
    return await double(await double(await double(1)))


@workflow(name="budgeted-order")
async def order(run: Run) -> None:
    await run.atomically(run.get(Tally, "type").add(1), run.get(Tally, "hall").add(1))


async def checkout(tx: Transaction) -> None:
    units = 1 + await tx.get(Tally, "prices").units()
    tx.add(tx.get(Tally, "type").add(units), tx.get(Tally, "hall").add(units))


async def plain_command(system: ActorSystem, number: int) -> None:
    assert await system.get(Tally, "one").add(1) == number + 1


async def keyed_command(system: ActorSystem, number: int) -> None:
    assert await system.get(Tally, "one").add.options(idempotency_key=f"key-{number}")(1) == number + 1


async def keyed_commands_at_once(system: ActorSystem, number: int) -> None:
    await asyncio.gather(*(keyed_command(system, 100 * number + each) for each in range(100)))


async def keyed_records(system: ActorSystem, number: int) -> None:
    take = system.get(Importer, "one").take.options(idempotency_key=f"key-{number}")
    assert await take(LINES) == len(LINES) * (number + 1)


async def state_query(system: ActorSystem, number: int) -> None:
    # A start would carry out a lazy import, and every scenario would then count this type's sweeps.
    from tests.costs.catalogue import Catalogue  # noqa: PLC0415

    catalogue = system.get(Catalogue, "one")
    if number == 0:
        await catalogue.fill()
    assert await catalogue.units(f"article-{number}") == number


async def reservation(system: ActorSystem, number: int) -> None:
    pool = system.get(Pool, "concert")
    if number == 0:
        await pool.change(PoolChange(capacity=1_000))
    answer = await pool.reserve.options(idempotency_key=f"key-{number}")(1, None)
    assert answer.remaining == 999 - number


async def packed_rows(system: ActorSystem, number: int) -> None:
    """The journal in memory has no checksums, and packs nothing."""
    records = PackedRecords()
    append = Append(0, 1, "budgeted-tally/one", 0, (NewEvent("Added", 1, b"units"),), 0, b"metadata", "key", b"outcome")
    for sequence in range(100):
        records.add(append, sequence, 1, sequence)
    assert len(records) == 100


async def transaction(system: ActorSystem, number: int) -> None:
    payer, payee = system.get(Tally, f"payer-{number % 10}"), system.get(Tally, f"payee-{number % 10}")
    total = number // 10 + 1
    assert await system.atomically(payer.add(-1), payee.add(1), idempotency_key=f"key-{number}") == (-total, total)


async def checkouts_at_once(system: ActorSystem, number: int) -> None:
    await asyncio.gather(*(system.transact(checkout) for _ in range(32)))
    assert await system.get(Tally, "hall").units() == 32 * (number + 1)


async def orders_at_once(system: ActorSystem, number: int) -> None:
    await asyncio.gather(*(system.get(order, f"run-{number}-{each}")() for each in range(32)))
    assert await system.get(Tally, "hall").units() == 32 * (number + 1)


async def message(system: ActorSystem, number: int) -> None:
    await system.get(Tally, "sender").pass_on(1)
    await asyncio.sleep(0.01)  # Virtual time passes only after the delivery.


async def run_of_commands(system: ActorSystem, number: int) -> None:
    assert await system.get(three_commands, f"run-{number}")() == number + 1


async def run_of_steps(system: ActorSystem, number: int) -> None:
    assert await system.get(three_steps, f"run-{number}")() == 8


class Scenario(NamedTuple):
    operation: Callable[[ActorSystem, int], Awaitable[None]]
    warm_ups: int = 10
    """Operations before counting begins. They activate the entities and fill the caches."""
    counted: int = 50
    entities: tuple[type, ...] = (Tally,)


SCENARIOS = {
    "command": Scenario(plain_command),
    "keyed command": Scenario(keyed_command),
    "100 keyed commands at once, after 10,000 keys": Scenario(keyed_commands_at_once, warm_ups=100, counted=10),
    "keyed command with 200 records": Scenario(keyed_records, warm_ups=2, counted=5, entities=(Importer,)),
    "reservation of the capacity service, with its view": Scenario(reservation, entities=(Pool,)),
    "100 rows for PostgreSQL, with their checksums": Scenario(packed_rows, warm_ups=1, counted=10),
    "command that sends a message, with its delivery": Scenario(message),
    "keyed transaction of two entities": Scenario(transaction),
    "32 calls of transact at once, on a price and two busy entities": Scenario(checkouts_at_once, 3, counted=3),
    "32 runs at once, each with a transaction of two busy entities": Scenario(orders_at_once, 3, counted=3),
    "run of three commands": Scenario(run_of_commands),
    "run of three @step functions": Scenario(run_of_steps),
    # Keep this last, or the others would count the sweeps for its class.
    "query of a StateActor with 200 records": Scenario(state_query),
}
