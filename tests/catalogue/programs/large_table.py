"""A table of 5,000 rows from a comprehension, read while events are applied."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

TARIFF = {grams: {"cents": 80 + grams // 20, "tracked": grams > 500} for grams in range(5_000)}


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += TARIFF[event.amount * 100]["cents"]


class LargeTable(PersistentActor[Ledger, Recorded]):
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
# old = "80 + grams"
# new = "85 + grams"
# before = 3835
# after = 3940
# ///
