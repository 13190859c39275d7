"""Purchases whose process dies at each place where something has happened: all seats, the money and the tickets, or
nothing of it."""

from collections.abc import Iterator
from contextlib import suppress

import pytest

from actorkit import ActorSystem, Rejected, step_key
from actorkit.testing import faked, killed_everywhere, to
from actorkit.testing.lives import Part
from examples.ticket_shop.domain import APPROVAL_MAX_S, PRICE_CENTS, Approval, Basket, Seat, charge, purchase, refund
from examples.ticket_shop.domain import send_tickets as send

pytestmark = pytest.mark.thorough

FEW, MANY = Basket("ann", ["A1", "A2"]), Basket("ann", ["A1", "A2", "A3", "A4", "A5"])


class Outside:
    """The bank and the mail service. They do once what they are asked under one key."""

    def __init__(self) -> None:
        self.money: dict[str, int] = {}
        self.mails: dict[str, str] = {}

    async def charge(self, card: str, cents: int) -> str:
        if card == "declined":
            raise Rejected("the card was declined")
        self.money[step_key()] = cents
        return step_key()

    async def refund(self, receipt: str) -> None:
        self.money[step_key()] = -self.money[receipt]

    async def send(self, basket: Basket, receipt: str) -> None:
        self.mails[step_key()] = receipt


@pytest.fixture
def outside() -> Iterator[Outside]:
    outside = Outside()
    with faked(charge, by=outside.charge), faked(refund, by=outside.refund), faked(send, by=outside.send):
        yield outside


async def eve_approves(system: ActorSystem) -> None:
    await system.get(purchase, "o").signal(Approval("eve"), about=MANY)


async def ann_cancels(system: ActorSystem) -> None:
    with suppress(Rejected):
        await system.get(purchase, "o").cancel()


@pytest.mark.parametrize(
    ("basket", "card", "meanwhile", "outage_s"),
    [
        (FEW, "visa", None, 1.0),
        (FEW, "declined", None, 1.0),
        (FEW, "visa", ann_cancels, 1.0),
        (MANY, "visa", eve_approves, 1.0),
        (MANY, "visa", eve_approves, APPROVAL_MAX_S + 1.0),
        (MANY, "visa", ann_cancels, 1.0),
        (MANY, "visa", None, 1.0),
    ],
)
def test_a_purchase_is_whole_wherever_its_process_dies(
    outside: Outside, basket: Basket, card: str, meanwhile: Part | None, outage_s: float
) -> None:
    async def before(_: ActorSystem) -> None:
        outside.money.clear()
        outside.mails.clear()

    async def all_or_nothing(system: ActorSystem) -> None:
        try:
            await system.get(purchase, "o").result()
            is_sold = True
        except Rejected:
            is_sold = False
        for id in basket.seats:
            seat = await system.state_at(Seat, id, time_us=1 << 60)
            assert seat.state.order == ("o" if is_sold else "")
        assert sum(outside.money.values()) == (PRICE_CENTS * len(basket.seats) if is_sold else 0)
        assert len(outside.mails) == is_sold

    killed_everywhere(
        to(purchase, "o").start(basket, card),
        before=before,
        meanwhile=meanwhile,
        check=all_or_nothing,
        outage_s=outage_s,
    )
