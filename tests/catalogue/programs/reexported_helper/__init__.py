"""A helper that a subpackage exports again, under another name."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from . import pricing


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += pricing.gross(event.amount)


class ReexportedHelper(PersistentActor[Ledger, Recorded]):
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
# file = "pricing/_tax.py"
# old = "PERCENT = 7"
# new = "PERCENT = 9"
# before = 46117
# after = 46979
# ///
