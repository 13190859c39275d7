"""A set of strings, whose order differs between processes."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

EXEMPT = frozenset({"rice", "bread", "milk", "books"})


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if event.item not in EXEMPT and event.item not in {"stamps", "soap", "vouchers"}:
            self.total += event.amount


class FrozensetConstant(PersistentActor[Ledger, Recorded]):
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
# old = '"milk"'
# new = '"milk", "tea"'
# before = 206
# after = 100
# ///
