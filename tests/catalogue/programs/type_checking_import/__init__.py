"""A helper module that imports the state only for its annotations."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .rules import bonus


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount + bonus(self)


class TypeCheckingImport(PersistentActor[Ledger, Recorded]):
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
# file = "rules.py"
# old = "> 200"
# new = "> 100"
# before = 486
# after = 506
# ///
