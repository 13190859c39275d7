"""A shop that uses every feature. The parts that change from release to release are in `releases`."""

import asyncio
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, Any

from pydantic import AfterValidator, Field
from sqlalchemy import Column, Integer, MetaData, Table, Text, text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession

from actorkit import (
    Cron,
    Event,
    Limit,
    PersistentActor,
    Presence,
    Rejected,
    Request,
    Retry,
    Rule,
    Run,
    Sealed,
    ShardedActor,
    State,
    StateActor,
    Vault,
    Workers,
    applies,
    by_each,
    by_range,
    command,
    dependency,
    field,
    inject,
    progress,
    publish,
    published,
    query,
    step,
    step_key,
    workflow,
)
from actorkit.projection import AtLeastOnce, Cause, Projection, on
from actorkit.sql import AsyncTransaction

BONUS_AFTER_H = 36
SHIPPING_H = 30
RETURNS_H = 20
RETRY_H = 30
SUMMARY_TIMEOUT_H = 35
BASKETS_KEEP_H = 12
SCALE_KEEP_H = 24
SPONSOR = "cyd"
"""The shopper who pays the discount on every order."""
ENGRAVING = "job.shop_engrave"
REPAIR = "shop_repair"
BOOKING = "shop_booking"
PAYOUT = "shop_payout"
KEEP_H = {"buy": 60, "dispatch": 12, "daily_summary": 30, "flyer": 5, REPAIR: 20, ENGRAVING: 5, BOOKING: 50, PAYOUT: 20}

whereabouts = Presence("whereabouts", int)
"""The request in which a shopper has come online, or in which a van has last reported."""


class Deposited(Event):
    cents: Annotated[int, Field(lt=10**9)]
    note: str


class Withdrawn(Event):
    cents: int


class Registered(Event):
    address: Sealed[str]


class Account(State):
    cents: int = 0
    address: Sealed[str] | None = None

    @applies(Deposited)
    def deposited(self, event: Deposited) -> None:
        self.cents += event.cents

    @applies(Withdrawn)
    def withdrawn(self, event: Withdrawn) -> None:
        self.cents -= event.cents

    @applies(Registered)
    def registered(self, event: Registered) -> None:
        self.address = event.address


@dataclass(frozen=True)
class Listing:
    cents: int
    digits: list[str]


class Shopper(PersistentActor[Account, Deposited | Withdrawn | Registered]):
    @command
    def deposit(self, cents: Annotated[int, Field(lt=10**9)], note: Annotated[str, AfterValidator(str.strip)]) -> int:
        self.emit(Deposited(cents, note))
        return self.state.cents

    @command
    def withdraw(self, cents: int) -> int:
        if cents > self.state.cents:
            raise Rejected("The balance is too low.")
        self.emit(Withdrawn(cents))
        return self.state.cents

    @command
    def transfer(self, to: str, cents: int, note: str) -> None:
        if cents > self.state.cents:
            raise Rejected("The balance is too low.")
        self.emit(Withdrawn(cents))
        self.send(self.get(Shopper, to).deposit(cents, note))

    @command
    def promise_bonus(self, cents: int, note: str) -> None:
        self.emit(Withdrawn(0))
        self.remind("bonus", self.deposit(cents, note), after=timedelta(hours=BONUS_AFTER_H))

    @command
    def register(self, address: Sealed[str]) -> None:
        self.emit(Registered(address))

    @command
    def close(self) -> None:
        self.delete()

    @query
    def account(self) -> tuple[int, Sealed[str] | None]:
        return self.state.cents, self.state.address

    @published
    def balance(self) -> int:
        return self.state.cents

    @published(indexes=[by_each("digits"), by_range("cents")])
    def listing(self) -> Listing:
        return Listing(self.balance(), list(str(self.balance())))


class Picked(Event):
    pass


class Items(State):
    count: int = 0

    @applies(Picked)
    def picked(self, event: Picked) -> None:
        self.count += 1


class ShopBasket(PersistentActor[Items, Picked], keep_deleted=timedelta(hours=BASKETS_KEEP_H)):
    """Lives for a moment."""

    @command
    def pick(self) -> tuple[int, int]:
        self.emit(Picked())
        return self.state.count, self.version

    @command
    def discard(self) -> None:
        self.delete()


class Weighed(Event):
    grams: int


class Stamps(State):
    count: int = 0


class StampCard(StateActor[Stamps]):
    @command
    def stamp(self, stamps: int) -> int:
        self.state.count += stamps
        if self.state.count < 0:
            raise Rejected("The card has too few stamps.")
        return self.state.count

    @command
    def redeem(self, shopper: str, note: str) -> None:
        self.send(self.get(Shopper, shopper).deposit(self.state.count, note))
        self.delete()

    @query
    def stamps(self) -> int:
        return self.state.count

    @published
    def shown(self) -> int:
        return self.state.count


OPEN_KIOSKS: list["Kiosk"] = []
"""The instances that have started and not yet stopped, on all nodes of this process."""


class Kiosk(ShardedActor, idle=timedelta(days=1)):
    """Remembers its visits in memory, and stamps a card for each."""

    async def started(self) -> None:
        self.visits: list[str] = []
        OPEN_KIOSKS.append(self)

    async def stopped(self) -> None:
        OPEN_KIOSKS.remove(self)

    @command
    async def visit(self, visit: str, card: str, key: str) -> tuple[int, list[str], int]:
        """Returns the instance's fence, its visits, and the card's stamps."""
        self.visits.append(visit)
        stamps = await self.system.get(StampCard, card).stamp.options(idempotency_key=key)(1)
        return self.fence, list(self.visits), stamps


class Parcels(State):
    names: list[str] = field(default_factory=list)


class Locker(ShardedActor[Parcels], idle=timedelta(days=1)):
    @command
    async def put(self, parcel: str, *, saves: bool = True) -> list[str]:
        """A parcel that is already there is not added again, so a client may repeat the call."""
        if parcel not in self.state.names:
            self.state.names.append(parcel)
        if saves:
            await self.save()
        return self.state.names

    @command
    async def expect(self, parcel: str, hours: int) -> None:
        """A locker expects one parcel at a time. 0 hours cancels it."""
        if hours:
            self.remind("arrival", self.arrive(parcel), after=timedelta(hours=hours))
        else:
            self.forget("arrival")
        await self.save()

    @command
    def arrive(self, parcel: str) -> None:
        self.state.names.append(parcel)

    @command
    async def empty(self) -> None:
        await self.delete()

    @query
    def parcels(self) -> list[str]:
        return self.state.names


@dependency
async def services() -> Any:
    raise NotImplementedError("The deployment overrides this with its Outside.")


@dependency
async def keys() -> Vault:
    raise NotImplementedError("The deployment overrides this with its Vault.")


@dependency
async def books() -> AsyncEngine:
    raise NotImplementedError("The deployment overrides this with its engine.")


bookkeeping = AsyncTransaction(books, keep=timedelta(days=36_500))  # longer than the age of any backup
workshop = Workers("shop-workshop", each_key=Rule(at_once=1))


@step(on=workshop, keep=timedelta(hours=KEEP_H[ENGRAVING]))
async def shop_engrave(gift: str, outside: Any = inject(services)) -> str:
    """Runs as a job, and lasts for as long as the engraver is off."""
    outside.engraving.append(gift)
    try:
        progress(gift)
        await outside.engraver_is_on.wait()
    finally:
        outside.engraving.remove(gift)
    outside.act(f"engrave {gift}", step_key())
    return gift.upper()


@step(on=workshop)
async def refund(order: str, outside: Any = inject(services)) -> None:
    outside.act(f"refund {order}", step_key())


@step
async def thank(order: str, outside: Any = inject(services)) -> None:
    outside.act(f"thank {order}", step_key())


@step
async def print_out(what: str, outside: Any = inject(services)) -> None:
    outside.act(f"print {what}", step_key())


@step(on=workshop)
async def inspect_goods(order: str, outside: Any = inject(services)) -> bool:
    publish("inspected")
    return order not in outside.garbled


@step(on=workshop)
async def ship(
    order: str, address: Sealed[str] | None, outside: Any = inject(services), vault: Vault = inject(keys)
) -> bool:
    outside.act(f"ship {order}", step_key())
    return address is not None and await vault.open(address) is not None


@step
async def write_bill(repair: str, session: AsyncSession = inject(bookkeeping)) -> None:
    await session.execute(text("INSERT INTO bills VALUES (:repair)"), {"repair": repair})


@step(attempts=2, hold=True, retry=Retry(first_s=RETRY_H * 3600, factor=1))
async def order_spare(repair: str, outside: Any = inject(services)) -> None:
    outside.supplier_calls[repair] += 1
    if outside.supplier_is_down:
        raise ConnectionError("The supplier is down.")
    outside.act(f"supply {repair}", step_key())


@dataclass
class AddWork(Request[int]):
    """Adds to the price of a repair, and returns the price. 0 ends the list."""

    cents: int


@dataclass
class Approval:
    granted: bool


counter = Limit("shop-counter", total=Rule(at_once=1))


@workflow(keep=timedelta(hours=KEEP_H["dispatch"]))
async def dispatch(run: Run, address: Sealed[str] | None) -> bool:
    await asyncio.sleep(SHIPPING_H * 3600)
    return await ship(run.id, address)


@workflow(keep=timedelta(hours=KEEP_H["daily_summary"]))
async def daily_summary(run: Run, tick: datetime, hangs: bool = False) -> None:
    await print_out(f"summary {tick:%Y-%m-%d}")
    if hangs:
        await run.wait(Approval)


DAILY = Cron("@daily", overlap="allow").runs(daily_summary)
HANGING = Cron("@daily", overlap="allow", timeout_s=SUMMARY_TIMEOUT_H * 3600).runs(daily_summary, True)


@step
async def hold_seat(seat: str, outside: Any = inject(services)) -> None:
    outside.ledger.enter(step_key(), seat, seats=1)


@step
async def free_seat(seat: str, outside: Any = inject(services)) -> None:
    outside.ledger.enter(step_key(), seat, seats=-1)


@step(attempts=1, hold=True)
async def collect(seat: str, payment: str, outside: Any = inject(services)) -> None:
    if step_key() not in outside.ledger.keys:
        outside.make_trouble("collect")
        outside.ledger.enter(step_key(), seat, payments=1)
        outside.ledger.payment_ids.add(payment)


@step
async def repay(seat: str, payment: str, outside: Any = inject(services)) -> None:
    if payment in outside.ledger.payment_ids:
        outside.ledger.enter(step_key(), seat, payments=-1)


@step(attempts=1, hold=True)
async def notify(outside: Any = inject(services)) -> None:
    outside.make_trouble("notify")


@workflow(keep=timedelta(hours=KEEP_H[BOOKING]))
async def shop_booking(run: Run, style: str) -> str:
    """Sells the seat that has the run's id. It reverses its steps with `undo=`, or in `except` blocks."""
    seat = run.id
    if style == "undo":
        await run.do(hold_seat(seat), undo=free_seat(seat))
        payment = run.new_id()
        await run.do(collect(seat, payment), undo=repay(seat, payment))
        await notify()
        return seat
    await hold_seat(seat)
    payment = run.new_id()
    try:
        await collect(seat, payment)
        await notify()
    except Rejected, asyncio.CancelledError:
        await repay(seat, payment)
        await free_seat(seat)
        raise
    return seat


@step
async def quote(outside: Any = inject(services)) -> int:
    return outside.tariff


@step
async def transfer_out(payout: str, cents: int, session: AsyncSession = inject(bookkeeping)) -> int:
    await session.execute(text("INSERT INTO payouts VALUES (:payout, :cents)"), {"payout": payout, "cents": cents})
    return cents


@workflow(keep=timedelta(hours=KEEP_H[PAYOUT]))
async def shop_payout(run: Run) -> int:
    """The tariff changes, so the SQL step may have other arguments after a restore, a rewind or a fork."""
    cents = await quote()
    paid = await transfer_out(run.id, cents)
    await notify()
    return paid


class Statement(Projection, ordered=True):
    """All movements of money, in the order of their causes."""

    lines = Table(
        "statement_line",
        MetaData(),
        Column("number", Integer, primary_key=True),
        Column("shopper", Text),
        Column("version", Integer),
        Column("note", Text),
        Column("transaction", Text),
    )

    @on(Deposited)
    async def deposited(self, event: Deposited, cause: Cause, db: AsyncConnection) -> None:
        await self._add(event.note, cause, db)

    @on(Withdrawn)
    async def withdrawn(self, event: Withdrawn, cause: Cause, db: AsyncConnection) -> None:
        await self._add("", cause, db)

    async def _add(self, note: str, cause: Cause, db: AsyncConnection) -> None:
        line = {"shopper": cause.entity, "version": cause.version, "note": note, "transaction": cause.transaction}
        await db.execute(self.lines.insert().values(line))


class Receipts(AtLeastOnce, name="receipts", everything=True):
    def __init__(self, outside: Any) -> None:
        self.outside = outside

    @on(Deposited)
    async def deposited(self, event: Deposited, cause: Cause) -> None:
        self.outside.receipts.append((cause.entity, event.note))


class RenamedReceipts(Receipts, everything=True):
    """It lacks the name under which the position is stored."""
