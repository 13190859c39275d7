"""A sum of floats over a set, whose last digits depend on the order, and a removal by condition."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


class Recorded(Event):
    item: str
    amount: int


class Shelf(State):
    stocked: set[str] = field(default_factory=set)
    weights: dict[str, float] = field(default_factory=dict)
    load: float = 0.0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.stocked.add(event.item)
        self.weights[event.item] = event.amount / 10
        for item in [each for each in self.stocked if self.weights[each] < 0.5]:
            self.stocked.remove(item)
        for item in self.stocked:
            self.load += self.weights[item]


class SetSumsFloats(PersistentActor[Shelf, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return round(self.state.load * 10)

    @published
    def summary(self) -> int:
        return round(self.state.load * 10)


# /// catalogue
# old = "< 0.5"
# new = "< 1.5"
# before = 1614
# after = 1438
# ///
