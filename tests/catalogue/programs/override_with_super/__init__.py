"""A template method, and an override that calls ``super()``."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .tariffs import TARIFF


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += TARIFF.price(event.amount)


class OverrideWithSuper(PersistentActor[Ledger, Recorded]):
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
# file = "tariffs.py"
# old = "// 2"
# new = "// 4"
# before = 4067
# after = 3542
# ///
