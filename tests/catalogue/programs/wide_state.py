"""A state of 200 entries. A command calls a pure method that is named ``subtract``."""

from dataclasses import dataclass

from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, published, query


@dataclass(frozen=True)
class Quantity:
    units: int

    def subtract(self, units: int) -> "Quantity":
        return Quantity(self.units - units)


class Recorded(Event):
    item: str
    amount: int


class Warehouse(State):
    bins: dict[int, int] = field(default_factory=lambda: dict.fromkeys(range(200), 9))
    free: Quantity = Quantity(1_000)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.bins[event.amount] -= 1
        self.free = self.free.subtract(event.amount)


class WideState(PersistentActor[Warehouse, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        if self.state.free.subtract(amount).units < 0:
            raise Rejected("The warehouse is full.")
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.free.units

    @published
    def summary(self) -> int:
        return self.state.free.units


# /// catalogue
# old = "self.units - units"
# new = "self.units - units - 1"
# before = 569
# after = 548
# ///
