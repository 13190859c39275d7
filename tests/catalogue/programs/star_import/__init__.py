"""Names that arrive through a star import."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .units import *  # noqa: F403


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * PER_CASE  # noqa: F405


class StarImport(PersistentActor[Ledger, Recorded]):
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
# file = "units.py"
# old = "PER_CASE = 12"
# new = "PER_CASE = 10"
# before = 5172
# after = 4310
# ///
