"""A ``NamedTuple`` with a method, in the state."""

from typing import NamedTuple

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


class Position(NamedTuple):
    aisle: int = 0
    shelf: int = 0

    def distance_to(self, other: "Position") -> int:
        return 3 * abs(self.aisle - other.aisle) + abs(self.shelf - other.shelf)


class Recorded(Event):
    item: str
    amount: int


class Picker(State):
    position: Position = field(default_factory=Position)
    metres: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        target = Position(*divmod(event.amount, 8))
        self.metres += self.position.distance_to(target)
        self.position = target


class NamedTuple(PersistentActor[Picker, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.metres

    @published
    def summary(self) -> int:
        return self.state.metres


# /// catalogue
# old = "3 * abs"
# new = "4 * abs"
# before = 177
# after = 225
# ///
