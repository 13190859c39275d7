"""The application of the folder 0.10.0, and what 0.11.0 stores for the first time.

Snapshots, view checkpoints and tables store hashes of this code. So states, views and tables must not use ``World``.
"""

import asyncio
import decimal
from collections import Counter, deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, ClassVar

from pydantic import AfterValidator, BaseModel, StringConstraints, field_validator

from actorkit import (
    Deleted,
    Event,
    Limit,
    PersistentActor,
    Rejected,
    Rule,
    Run,
    ShardedActor,
    State,
    StateActor,
    Transaction,
    applies,
    by_range,
    command,
    field,
    published,
    query,
    step,
    step_key,
    workflow,
)
from actorkit.projection import AtLeastOnce, Cause, Table, key, on

decimal.getcontext().rounding = decimal.ROUND_HALF_UP


class World:
    """The state outside the journal."""

    mended = False
    """False while write.py runs, so that work stays pending."""
    steps: ClassVar[list[str]] = []
    """The step functions that have run in this process."""
    arrivals: ClassVar[list[str]] = []
    """The reminders of rooms that have run in this process."""
    effects: ClassVar[list[str]] = []
    """The arguments of the calls of ``act`` in this process."""
    greetings: ClassVar[list[str]] = []
    """The dated jobs that have run in this process."""
    shipments: ClassVar[list[str]] = []
    """The arguments of the calls of ``ship`` in this process."""
    uploads = 0
    """The number of attempts of ``upload`` that have begun in this process."""
    charge_key = ""
    """The step key of the last call of ``charge``."""


def in_cents(euros: int) -> int:
    return euros * 100


Euros = Annotated[int, AfterValidator(in_cents)]
"""Converted to cents. A value that is converted twice, or not at all, shows in the result."""
Label = Annotated[str, StringConstraints(strip_whitespace=True, to_lower=True)]


class TooLittle(Rejected, code="too-little"):
    pass


class Credit(State):
    cents: int = 0
    labels: deque[str] = field(default_factory=deque)
    uses: Counter[str] = field(default_factory=Counter)
    valid_until: datetime | None = None


@dataclass(frozen=True)
class Statement:
    cents: int
    labels: list[str]
    uses: dict[str, int]
    valid_until: datetime | None


@dataclass(frozen=True)
class Summary:
    cents: int
    title: str


class Card(StateActor[Credit], name="card", version=2):
    @command
    def load(self, amount: Euros, label: Label = "") -> int:
        if self.state.cents + amount < 0:
            raise TooLittle(f"{self.entity_id} has only {self.state.cents}")
        self.state.cents += amount
        if label:
            self.state.labels.append(label)
            self.state.uses[label] += 1
        return self.state.cents

    @command
    def extend(self, until: datetime) -> None:
        self.state.valid_until = until

    @command
    def give(self, to: str, euros: int) -> None:
        self.state.cents -= in_cents(euros)
        self.send(self.get(Card, to).receive(euros, f" From {self.entity_id} "))

    @command
    def receive(self, amount: Euros, label: Label) -> None:
        if not World.mended:
            raise RuntimeError("not mended yet")
        self.state.cents += amount
        self.state.labels.append(label)

    @command
    def load_later(self, euros: int, hours: int) -> None:
        self.remind(f"in {hours}", self.load(euros, " Reminded "), after=timedelta(hours=hours))

    @command
    def note_channel(self) -> None:
        self.state.labels.append(self.context.metadata["channel"])

    @command
    def close(self) -> int:
        cents = self.state.cents
        self.delete()
        return cents

    @query
    def read(self) -> Statement:
        state = self.state
        return Statement(state.cents, list(state.labels), dict(state.uses), state.valid_until)

    @published(indexes=[by_range("cents"), by_range("title")], version=3)
    def summary(self) -> Summary:
        return Summary(self.state.cents, self.entity_id[::-1])


async def share(tx: Transaction, payer: str, payee: str) -> int:
    """Moves half of a card's credit, so a second execution would return another amount."""
    euros = (await tx.get(Card, payer).read()).cents // 200
    tx.add(tx.get(Card, payer).load(-euros), tx.get(Card, payee).load(euros))
    return euros


class Guestbook(State):
    guests: list[str] = field(default_factory=list)
    signed_at: datetime | None = None


class Room(ShardedActor[Guestbook], name="room"):
    @command
    async def sign(self, guest: str, at: datetime) -> None:
        self.state.guests.append(guest)
        self.state.signed_at = at
        await self.save()

    @command
    def visit(self, guest: str) -> None:
        """Leaves the saving to the actor's stop."""
        self.state.guests.append(guest)

    @command
    async def invite(self, guest: Label, hours: int) -> None:
        self.remind(guest, self.arrive(f" {guest.upper()} "), after=timedelta(hours=hours))
        await self.save()

    @command
    async def uninvite(self, guest: str) -> None:
        self.forget(guest)
        await self.save()

    @command
    async def arrive(self, guest: Label) -> None:
        self.state.guests.append(guest)
        await self.save()
        World.arrivals.append(f"{guest} in {self.entity_id}")

    @command
    async def close(self) -> None:
        await self.delete()

    @query
    def read(self) -> Guestbook:
        return self.state


class Count(State):
    total: int = 0


class Meter(StateActor[Count], name="meter"):
    """Its removed states make the log long enough for view checkpoints, while the files stay small."""

    @command
    def tick(self) -> int:
        self.state.total += 1
        return self.state.total


class Payment(BaseModel):
    cents: int
    payer: str

    @field_validator("payer")
    @classmethod
    def with_title(cls, payer: str) -> str:
        return f"Dr {payer}"


class Refund(BaseModel):
    """It has the fields of ``Payment``, so only the suffix of a key's digest tells them apart."""

    cents: int
    payer: str


class Booked(Event, name="booked"):
    cents: int
    note: str


class Opened(Event, name="opened", version=2):
    at: datetime


class Takings(State):
    cents: int = 0
    notes: list[str] = field(default_factory=list)
    opened_at: datetime | None = None

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents
        self.notes.append(event.note)

    @applies(Opened)
    def opened(self, event: Opened) -> None:
        self.opened_at = event.at


class Till(PersistentActor[Takings, Booked | Opened], name="till"):
    @command
    def open(self, event: Opened) -> Opened:
        self.emit(event)
        return event

    @command
    def book(self, amount: Euros, note: Label) -> int:
        self.emit(Booked(amount, note))
        return self.state.cents

    @command
    def settle(self, entry: Payment | Refund) -> int:
        if isinstance(entry, Payment):
            self.emit(Booked(entry.cents, entry.payer))
        else:
            self.emit(Booked(-entry.cents, entry.payer))
        return self.state.cents

    @query
    def read(self) -> Takings:
        return self.state

    @published()
    def summary(self) -> Summary:
        return Summary(self.state.cents, self.state.notes[-1] if self.state.notes else "")


class Put(Event, name="put"):
    cents: int


class Deposits(State):
    amounts: list[int] = field(default_factory=list)

    @applies(Put)
    def put(self, event: Put) -> None:
        self.amounts.append(event.cents)


class Safe(PersistentActor[Deposits, Put], name="safe"):
    """Its only snapshot comes from the replay of its view, and so has format 2."""

    @command
    def put(self, cents: int) -> None:
        self.emit(Put(cents))

    @query
    def read(self) -> Deposits:
        return self.state

    @published()
    def cents(self) -> int:
        return sum(self.state.amounts)


class Cards(Table):
    card: str = key()
    cents: int = 0
    is_original: bool = False
    """write.py sets it with SQL, so a table that was rebuilt has no such row."""

    @on(Credit)
    def stored(self, state: Credit) -> None:
        self.cents = state.cents


class Tills(Table):
    till: str = key()
    cents: int = 0
    is_original: bool = False

    @on(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents


@step(attempts=1, hold=True)
async def charge(cents: int) -> int:
    World.steps.append("charge")
    World.charge_key = step_key()
    if not World.mended:
        raise OSError("the bank is down")
    return cents


@dataclass(frozen=True)
class Receipt:
    number: str
    is_replayed_alike: bool
    cents: int
    balance: int
    opened: Opened


@workflow
async def purchase(run: Run, amount: Euros, opened: Opened) -> Receipt:
    """Is held at ``charge``, after a call of a ``StateActor`` and a closure that captures generated values."""
    balance = await run.get(Card, "buyer").load(-2, " Purchase ")
    id = run.new_id()
    now = run.now
    draw = run.random.randrange(10**9)

    async def issue() -> str:
        World.steps.append("issue")
        return f"{id} {now} {draw}"

    number = await run.step("issue", issue, returns=str)
    cents = await charge(amount)
    return Receipt(number, number == f"{id} {now} {draw}", cents, balance, opened)


@workflow
async def mistake(run: Run) -> None:
    """Gets stuck, because its compensation is rejected."""
    card = run.get(Card, "stuck")
    await run.do(card.load(1), undo=card.load(-50))
    await card.load(-50)


@step
async def act(name: str) -> str:
    World.effects.append(name)
    return name


@workflow
async def offer(run: Run) -> str:
    """From replay rules 4 on, a signal that came in time beats the deadline."""
    try:
        async with asyncio.timeout(0):
            answer = await run.wait(str)
    except TimeoutError:
        answer = "expired"
    await run.wait(bool)
    return answer


@workflow
async def invoice(run: Run) -> str:
    """From replay rules 4 on, the function rounds in the node's ``decimal`` context."""
    euros = await act(str(decimal.Decimal("2.665").quantize(decimal.Decimal("0.01"))))
    await run.wait(bool)
    return euros


@workflow
async def crawl(run: Run) -> None:
    """From replay rules 4 on, a second cancellation waits for the cleanup after the first one."""
    try:
        await run.wait(str)
    finally:
        await run.wait(bool)
        await act("cleaned up")


@step
async def book_legs() -> None:
    async def book_return() -> None:
        raise TooLittle("the return is sold out")

    World.steps.append("book_legs")
    async with asyncio.TaskGroup() as legs:
        legs.create_task(book_return())


@workflow
async def trip(run: Run) -> None:
    """From replay rules 5 on, a run that fails compensates a step that was rejected in an exception group."""
    try:
        await run.do(book_legs(), undo=act("legs cancelled"))
    except TooLittle:
        await run.wait(bool)
        raise


@workflow
async def chat(run: Run) -> None:
    """From replay rules 5 on, the loop's condition is no cleanup, so it does not delay a second cancellation."""
    while await run.wait(str) != "bye":
        with suppress(asyncio.CancelledError):
            await run.wait(bool)


@step
async def refund_legs(booking: None) -> None:
    World.effects.append("legs refunded")


@workflow
async def cruise(run: Run) -> None:
    """Under replay rules 6, the run gets stuck, because its compensation takes a result that the step never had."""
    try:
        await run.do(book_legs(), undo=refund_legs)
    except TooLittle:
        await run.wait(bool)
        raise


@workflow
async def careless(run: Run) -> None:
    """Under replay rules 6, the missing ``await`` holds the run."""
    await run.wait(bool)
    run.get(Card, "dropped").load(1)


@workflow
async def errand(run: Run) -> None:
    await run.wait(str)


@workflow
async def impatient(run: Run) -> str:
    """Under replay rules 6, the time limit that interrupts the start has cancelled the child."""
    try:
        async with asyncio.timeout(0.001):
            await run.get(errand, run.id).start()
    except TimeoutError:
        await run.wait(bool)
        return "abandoned"
    return "started"


@dataclass(frozen=True)
class Approved:
    by: str


@dataclass(frozen=True)
class Declined:
    """It has the fields of ``Approved``, so only the stored name of its class tells them apart."""

    by: str


@workflow
async def panel(run: Run) -> list[str]:
    first = await run.wait(Approved | Declined)
    second = await run.wait(Approved | Declined, about="budget")
    third = await run.wait(Approved | Declined)
    return [repr(vote) for vote in (first, second, third)]


@step
async def ship(order: str) -> None:
    World.shipments.append(order)


@workflow
async def delivery(run: Run, amount: Euros) -> None:
    """Its start and its signal are in the inbox."""
    vote = await run.wait(Approved | Declined)
    await ship(f"{amount} {vote!r}")


@step
async def greet(guest: str) -> None:
    World.greetings.append(guest)


UPLOADS = Limit("uploads", total=Rule(per_second=1000))


@step(attempts=1)
async def upload() -> str:
    """Outlasts each stop in write.py. A planned stop does not use up its only attempt."""
    World.uploads += 1
    if not World.mended:
        await asyncio.Event().wait()
    return "uploaded"


@workflow
async def export(run: Run) -> str:
    async with UPLOADS(run):
        return await upload()


class Scanned(Event, name="scanned"):
    station: int


class Signed(Event, name="signed"):
    by: str


class Returned(Event, name="returned"):
    by: str


class Route(State):
    station: int = 0
    holder: str = ""

    @applies(Signed)
    def signed(self, event: Signed) -> None:
        self.holder = event.by

    @applies(Returned)
    def returned(self, event: Returned) -> None:
        self.holder = ""

    @applies(Scanned)
    def scanned(self, event: Scanned) -> None:
        self.station = event.station


class Parcel(PersistentActor[Route, Scanned | Signed | Returned], name="parcel"):
    @command
    def scan(self, station: int) -> None:
        self.emit(Scanned(station))

    @command
    def sign_and_return(self, by: str) -> None:
        self.emit(Signed(by), Returned(by))


class Tracking(AtLeastOnce, name="tracking", everything=True):
    """In write.py, the second delivery of the parcel "slow" outlasts the sink's stop."""

    def __init__(self) -> None:
        self.delivered: dict[str, list[int]] = {}

    @on(Scanned)
    async def scanned(self, event: Scanned, cause: Cause) -> None:
        if cause.entity == "slow" and event.station == 2 and not World.mended:
            await asyncio.Event().wait()
        self.delivered.setdefault(cause.entity, []).append(event.station)


class FirstMailing(AtLeastOnce, name="mailing", everything=True):
    def __init__(self) -> None:
        self.mails: list[str] = []

    @on(Signed)
    async def signed(self, event: Signed) -> None:
        self.mails.append(f"signed by {event.by}")


class Mailing(FirstMailing, name="mailing", everything=True):
    """The same sink with another handler."""

    @on(Returned)
    async def returned(self, event: Returned) -> None:
        self.mails.append(f"returned by {event.by}")


class Dropped(FirstMailing, name="dropped", everything=True):
    """The journal lists this sink, and write.py drops its position."""


class FirstFees(Table, name="fees"):
    till: str = key()
    cents: int = 0
    is_original: bool = False

    @on(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += 1


class Fees(Table, name="fees"):
    """The same table and version with another handler, so its rows are in ``fees_2``."""

    till: str = key()
    cents: int = 0
    is_original: bool = False

    @on(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += 10


class Added(Event, name="added"):
    units: int


class Contents(State):
    units: int = 0

    @applies(Added)
    def added(self, event: Added) -> None:
        self.units += event.units


class Basket(PersistentActor[Contents, Added], name="basket", keep_deleted=timedelta(seconds=10)):
    @command
    def add(self, units: int) -> int:
        self.emit(Added(units))
        return self.state.units

    @command
    def discard(self) -> None:
        self.delete()

    @query
    def units(self) -> int:
        return self.state.units


class FirstBaskets(Table, name="baskets", entity=Basket):
    basket: str = key()
    grams: int = 0
    is_original: bool = False

    @on(Added)
    def added(self, event: Added) -> None:
        self.grams += event.units

    @on(Deleted)
    def deleted(self, event: Deleted) -> None:
        pass


class Baskets(Table, name="baskets", entity=Basket):
    """Like ``Fees``. It has copied the rows whose events retention has removed, and write.py rolls it back."""

    basket: str = key()
    grams: int = 0
    is_original: bool = False

    @on(Added)
    def added(self, event: Added) -> None:
        self.grams += 1000 * event.units

    @on(Deleted)
    def deleted(self, event: Deleted) -> None:
        pass


class Reported(Event, name="reported"):
    rides: int


class Repaired(Event, name="repaired"):
    part: str


class Usage(State):
    rides: int = 0
    parts: list[str] = field(default_factory=list)

    @applies(Reported)
    def reported(self, event: Reported) -> None:
        self.rides += event.rides

    @applies(Repaired)
    def repaired(self, event: Repaired) -> None:
        self.parts.append(event.part)


class Dock(PersistentActor[Usage, Reported | Repaired], name="dock", keep=timedelta(days=10)):
    @command
    def report(self, rides: int) -> int:
        self.emit(Reported(rides))
        return self.state.rides

    @command
    def repair(self, part: str) -> None:
        self.emit(Repaired(part))

    @query
    def read(self) -> Usage:
        return self.state

    @query
    def current_version(self) -> int:
        return self.version

    @published()
    def rides(self) -> int:
        return self.state.rides


class FirstDocks(Table, name="docks", entity=Dock):
    dock: str = key()
    rides: int = 0
    is_original: bool = False

    @on(Reported)
    def reported(self, event: Reported) -> None:
        self.rides += event.rides


class SecondDocks(Table, name="docks", entity=Dock):
    """It has copied the rows whose events are gone, and ``Docks`` has replaced it."""

    dock: str = key()
    rides: int = 0
    is_original: bool = False

    @on(Reported)
    def reported(self, event: Reported) -> None:
        self.rides = self.rides + event.rides


class Docks(Table, name="docks", entity=Dock):
    """The shown version. Its build has dropped the first one."""

    dock: str = key()
    rides: int = 0
    is_original: bool = False

    @on(Reported)
    def reported(self, event: Reported) -> None:
        self.rides = event.rides + self.rides


class Accepting(AtLeastOnce, name="accepting", everything=True):
    """It has stopped before removed events, and an operator has accepted the loss."""

    def __init__(self) -> None:
        self.rides: list[int] = []

    @on(Reported)
    async def reported(self, event: Reported) -> None:
        self.rides.append(event.rides)


class Stopped(Accepting, name="stopped", everything=True):
    """It has stopped before removed events, and waits for an operator."""


class Lagging(Accepting, name="lagging", everything=True):
    """It has not run since the removal of events that it needs."""


class Repairs(AtLeastOnce, name="repairs", everything=True):
    """It has not run since the removal either. Only the notes of removals show that it has missed no event."""

    def __init__(self) -> None:
        self.parts: list[str] = []

    @on(Repaired)
    async def repaired(self, event: Repaired) -> None:
        self.parts.append(event.part)


class Stock(State):
    units: int = 0


class Locker(StateActor[Stock], name="locker"):
    """Its keys are older than the key window, and its later states have replaced those of their commands."""

    @command
    def put(self, items: frozendict[str, int]) -> int:
        self.state.units += sum(items.values())
        return self.state.units

    @command
    def clear(self) -> None:
        self.delete()

    @query
    def units(self) -> int:
        return self.state.units
