"""An operator that no code names, on a value in the state."""

from __future__ import annotations

from dataclasses import dataclass

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


@dataclass(frozen=True, slots=True)
class Load:
    kilos: int = 0

    def __add__(self, other: Load) -> Load:
        return Load(self.kilos + other.kilos)

    def __rmul__(self, crates: int) -> Load:
        return Load(crates * self.kilos + 20)  # with the pallet


class Recorded(Event):
    item: str
    amount: int


class Truck(State):
    load: Load = field(default_factory=Load)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.load += event.amount * Load(12)


class OperatorOverloading(PersistentActor[Truck, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.load.kilos

    @published
    def summary(self) -> int:
        return self.state.load.kilos


# /// catalogue
# old = "kilos + 20"
# new = "kilos + 25"
# before = 5592
# after = 5697
# ///
