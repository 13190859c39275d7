"""A mixin from another module gives the state a method."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .mixins import Rounding


class Recorded(Event):
    item: str
    amount: int


class Ledger(Rounding, State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += self.rounded(event.amount)


class StateMixin(PersistentActor[Ledger, Recorded]):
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
# file = "mixins.py"
# old = "step = 5"
# new = "step = 10"
# before = 390
# after = 340
# ///
