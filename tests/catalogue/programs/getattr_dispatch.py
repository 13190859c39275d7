"""A method that is found by a computed name."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        handle = getattr(self, f"on_{event.item}", self.on_other)
        handle(event.amount)

    def on_wine(self, amount: int) -> None:
        self.total += amount * 4

    def on_other(self, amount: int) -> None:
        self.total += amount


class GetattrDispatch(PersistentActor[Ledger, Recorded]):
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
# old = "amount * 4"
# new = "amount * 6"
# before = 731
# after = 931
# ///
