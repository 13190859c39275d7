"""A property of the state, which an ``@applies`` method reads."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * self.multiplier

    @property
    def multiplier(self) -> int:
        return 2 if self.total >= 100 else 1


class StateProperty(PersistentActor[Ledger, Recorded]):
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
# old = "self.total >= 100"
# new = "self.total >= 50"
# before = 761
# after = 808
# ///
