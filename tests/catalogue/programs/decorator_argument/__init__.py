"""A decorator with an argument, and without ``wraps``."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .refunds import refund


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += refund(event.amount)


class DecoratorArgument(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# file = "refunds.py"
# old = "at=50"
# new = "at=60"
# before = 732
# after = 800
# ///
