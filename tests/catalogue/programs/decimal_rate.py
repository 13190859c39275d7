"""A tax rate as a ``Decimal`` constant."""

from decimal import ROUND_HALF_UP, Decimal
from typing import Final

from actorkit import Event, PersistentActor, State, applies, command, published, query

VAT: Final = Decimal("0.19")
CENT: Final = Decimal("0.01")


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: Decimal = Decimal(0)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += (event.amount * (1 + VAT)).quantize(CENT, ROUND_HALF_UP)


class DecimalRate(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return str(self.state.total)

    @published
    def summary(self) -> str:
        return str(self.state.total)


# /// catalogue
# old = '"0.19"'
# new = '"0.21"'
# before = "512.89"
# after = "521.51"
# ///
