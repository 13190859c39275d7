"""A decorator from another module between ``@applies`` and the method."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .guards import ignoring


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    @ignoring("soap")
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class DecoratedApplier(PersistentActor[Ledger, Recorded]):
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
# old = '@ignoring("soap")'
# new = '@ignoring("soap", "wine")'
# before = 296
# after = 196
# ///
