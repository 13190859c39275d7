"""The starting value of a field comes from a factory function."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


def opening_stock() -> dict[str, int]:
    return dict.fromkeys(("tea", "rice", "soap", "wine"), 500)


class Recorded(Event):
    item: str
    amount: int


class Stock(State):
    units: dict[str, int] = field(default_factory=opening_stock)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.units[event.item] -= event.amount


class StateDefault(PersistentActor[Stock, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return sum(self.state.units.values())

    @published
    def summary(self) -> int:
        return sum(self.state.units.values())


# /// catalogue
# old = "500)"
# new = "600)"
# before = 1569
# after = 1969
# ///
