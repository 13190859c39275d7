"""A small constant table, with a corrected row."""

from actorkit import Event, PersistentActor, Rejected, State, applies, command, published, query

PRICES = {"tea": 350, "rice": 120, "soap": 199, "wine": 899}


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += PRICES[event.item] * event.amount


class PriceTable(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        if item not in PRICES:
            raise Rejected(f"We do not sell {item}.")
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = '"rice": 120'
# new = '"rice": 130'
# before = 164665
# after = 165565
# ///
