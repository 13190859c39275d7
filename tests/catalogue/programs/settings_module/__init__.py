"""A module of settings, read through its attributes."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from . import settings


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * settings.COMMISSION_PERCENT


class SettingsModule(PersistentActor[Ledger, Recorded]):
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
# file = "settings.py"
# old = "PERCENT = 12"
# new = "PERCENT = 15"
# before = 5172
# after = 6465
# ///
