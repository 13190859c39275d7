"""A table that a loop fills, and that later statements correct."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

DUTY: dict[str, int] = {}
for product in ("tea", "rice", "soap", "wine"):
    DUTY[product] = 2
DUTY.update(rice=0)
DUTY["wine"] = 15


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += DUTY[event.item] * event.amount


class TableFilledInSteps(PersistentActor[Ledger, Recorded]):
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
# old = "= 15"
# new = "= 18"
# before = 1982
# after = 2282
# ///
