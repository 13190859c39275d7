"""A module that is first imported inside an ``@applies`` method."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        from .rates import interest

        self.total += event.amount + interest(self.total)


class ImportInFunction(PersistentActor[Ledger, Recorded]):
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
# file = "rates.py"
# old = "// 50"
# new = "// 40"
# before = 516
# after = 544
# ///
