"""Models in the state, which events change through a method."""

from pydantic import BaseModel

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


class Bin(BaseModel):
    units: int = 0
    overflow: int = 0
    capacity: int = 80

    def fill(self, units: int) -> None:
        fitting = min(units, self.capacity - self.units)
        self.units += fitting
        self.overflow += units - fitting


class Recorded(Event):
    item: str
    amount: int


class Rack(State):
    bins: dict[str, Bin] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if event.item not in self.bins:
            self.bins[event.item] = Bin()
        self.bins[event.item].fill(event.amount)


class PydanticInState(PersistentActor[Rack, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return sum(bin.overflow for bin in self.state.bins.values())


# /// catalogue
# old = "int = 80"
# new = "int = 60"
# before = 111
# after = 191
# ///
