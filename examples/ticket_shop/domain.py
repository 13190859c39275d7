"""What the shop sells, and how: a seat decides who has it, and a purchase makes tickets of several, or of none."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

from actorkit import (
    Event,
    PersistentActor,
    Rejected,
    Run,
    State,
    applies,
    command,
    published,
    step,
    step_key,
    workflow,
)
from examples.ticket_shop import outside

__all__ = ["HALL", "Approval", "Basket", "Holder", "Order", "Seat", "purchase"]

HALL = [f"{row}{number}" for row in "ABCD" for number in range(1, 9)]
HOLD = timedelta(minutes=10)
PRICE_CENTS = 4_000
SEATS_WITHOUT_APPROVAL = 4
APPROVAL_MAX_S = 3 * 24 * 3600


# ------------------------------------------------------------------------------------------------------------- a seat


class Held(Event, name="held"):
    customer: str


class Taken(Event, name="taken"):
    customer: str
    order: str


class Freed(Event, name="freed"):
    pass


@dataclass(frozen=True)
class Holder:
    """Who has a seat."""

    customer: str
    order: str
    """Empty: the customer is still choosing."""


class SeatState(State):
    customer: str = ""
    order: str = ""

    @applies(Held)
    def held(self, event: Held) -> None:
        self.customer = event.customer

    @applies(Taken)
    def taken(self, event: Taken) -> None:
        self.customer, self.order = event.customer, event.order

    @applies(Freed)
    def freed(self, event: Freed) -> None:
        self.customer = self.order = ""


class Seat(PersistentActor[SeatState, Held | Taken | Freed], name="seat"):
    """One seat. All who want it ask it, one after the other: so it is never sold twice."""

    @command
    def hold(self, customer: str) -> None:
        """Holds the seat while a buyer chooses. The hold expires, because buyers may leave."""
        self._check_free_for(customer)
        self.emit(Held(customer))
        self.remind("expire", self.let_go(customer), after=HOLD)

    @command
    def let_go(self, customer: str) -> None:
        if self.state.customer == customer and not self.state.order:
            self.emit(Freed())
            self.forget("expire")

    @command
    def take(self, customer: str, order: str) -> None:
        """Keeps the seat for an order. This does not expire: a purchase always ends, and gives back what it has."""
        self._check_free_for(customer)
        self.emit(Taken(customer, order))
        self.forget("expire")

    @command
    def give_back(self, order: str) -> None:
        if self.state.order == order:
            self.emit(Freed())

    @published
    def holder(self) -> Holder | None:
        """For everybody who looks at the hall; ``None``: it is free."""
        state = self.state
        return Holder(state.customer, state.order) if state.customer else None

    def _check_free_for(self, customer: str) -> None:
        if self.entity_id not in HALL:
            raise Rejected(f"there is no seat {self.entity_id}")
        if self.state.order or self.state.customer not in ("", customer):
            raise Rejected(f"seat {self.entity_id} is taken")


# --------------------------------------------------------------------------------------------------------- a purchase


@dataclass(frozen=True)
class Basket:
    """What somebody wants to buy."""

    customer: str
    seats: list[str]

    @property
    def cents(self) -> int:
        return PRICE_CENTS * len(self.seats)


@dataclass(frozen=True)
class Approval:
    """The signal that a large order may go on."""

    by: str


# A step is tried again until it succeeds or is refused. It has no `attempts=`: after the last one nobody would know
# whether the money has been taken.
@step
async def charge(card: str, cents: int) -> str:
    return await outside.charge(card, cents, key=step_key())


@step
async def refund(receipt: str) -> None:
    await outside.refund(receipt, key=step_key())


@step
async def send_tickets(basket: Basket, receipt: str) -> None:
    await outside.send_mail(basket.customer, f"{', '.join(basket.seats)}, paid by {receipt}", key=step_key())


@workflow
async def purchase(run: Run, basket: Basket, card: str) -> str:
    """All seats or none, then the money, then the tickets. Returns the receipt."""

    async def take(id: str) -> None:
        seat = run.get(Seat, id)
        await run.do(seat.take(basket.customer, run.id), undo=seat.give_back(run.id))

    await asyncio.gather(*map(take, basket.seats))
    if len(basket.seats) > SEATS_WITHOUT_APPROVAL:
        async with asyncio.timeout(APPROVAL_MAX_S):
            await run.wait(Approval, about=basket)
    receipt = await run.do(charge(card, basket.cents), undo=refund)
    run.commit()  # from here on it is sold: nobody can cancel it, and what is left to do cannot be refused
    await send_tickets(basket, receipt)
    return receipt


# ---------------------------------------------------------------------------------------------------------- an order


class Placed(Event, name="placed"):
    basket: Basket


class OrderState(State):
    basket: Basket | None = None

    @applies(Placed)
    def placed(self, event: Placed) -> None:
        self.basket = event.basket


class Order(PersistentActor[OrderState, Placed], name="order"):
    """What was ordered, for the list of orders. How far it is, its purchase knows, which has the same id."""

    @command
    def place(self, basket: Basket, card: str) -> None:
        """Stores the order and starts its purchase: both, or neither. The same order again changes nothing."""
        if not basket.seats:
            raise Rejected("choose a seat first")
        if unknown := sorted(set(basket.seats) - set(HALL)):
            raise Rejected(f"there is no seat {unknown[0]!r}")
        if self.state.basket is None:
            self.emit(Placed(basket))
            self.send(self.get(purchase, self.entity_id).start(basket, card))
        elif self.state.basket != basket:
            raise Rejected("another order already has this id")

    @published
    def basket(self) -> Basket | None:
        return self.state.basket
