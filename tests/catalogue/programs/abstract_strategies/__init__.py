"""A table of strategy objects with an abstract base class."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .offers import OFFERS, FullPrice


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += OFFERS.get(event.item, FullPrice()).payable(event.amount)


class AbstractStrategies(PersistentActor[Ledger, Recorded]):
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
# file = "offers.py"
# old = "every=3"
# new = "every=4"
# before = 388
# after = 401
# ///
