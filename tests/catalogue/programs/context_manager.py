"""A context manager that sets the precision of ``Decimal``."""

import contextlib
from decimal import Decimal, localcontext

from actorkit import Event, PersistentActor, State, applies, command, published, query


@contextlib.contextmanager
def rough():
    with localcontext(prec=3):
        yield


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: Decimal = Decimal(0)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        with rough():
            share = Decimal(event.amount) / 3
        self.total += share


class ContextManager(PersistentActor[Ledger, Recorded]):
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
# old = "prec=3"
# new = "prec=4"
# before = "143.633"
# after = "143.6633"
# ///
