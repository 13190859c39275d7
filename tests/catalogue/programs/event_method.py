"""Two events, one of which has a property."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Sold(Event):
    units: int


class Returned(Event):
    units: int

    @property
    def resaleable(self) -> int:
        return self.units * 3 // 4


class Stock(State):
    units: int = 1_000

    @applies(Sold)
    def sold(self, event: Sold) -> None:
        self.units -= event.units

    @applies(Returned)
    def returned(self, event: Returned) -> None:
        self.units += event.resaleable


class EventMethod(PersistentActor[Stock, Sold | Returned]):
    @command
    def record(self, item: str, amount: int) -> None:
        if item == "wine":
            self.emit(Returned(amount))
        else:
            self.emit(Sold(amount))

    @query
    def result(self) -> int:
        return self.state.units

    @published
    def summary(self) -> int:
        return self.state.units


# /// catalogue
# old = "* 3 // 4"
# new = "// 2"
# before = 744
# after = 719
# ///
