"""A shared ``decimal.Context``, whose flags change as it rounds."""

from decimal import ROUND_HALF_EVEN, Context, Decimal

from actorkit import Event, PersistentActor, State, applies, command, published, query

BANKING = Context(prec=6, rounding=ROUND_HALF_EVEN)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: Decimal = Decimal(0)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        instalment = BANKING.divide(Decimal(event.amount), Decimal(7))
        self.total += instalment


class DecimalContext(PersistentActor[Ledger, Recorded]):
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
# old = "prec=6"
# new = "prec=4"
# before = "61.571435"
# after = "61.5707"
# ///
