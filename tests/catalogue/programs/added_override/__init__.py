"""A subclass in another module gains an override."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .carriers import Courier


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += Courier().quote(event.amount)


class AddedOverride(PersistentActor[Ledger, Recorded]):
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
# file = "carriers.py"
# old = '    name = "courier"'
# new = "    name = \"courier\"\n\n    def handling(self):\n        return 80"
# before = 9670
# after = 10300
# ///
