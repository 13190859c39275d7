"""A ``cached_property`` of a frozen value in the state."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

from .crates import Crate


class Recorded(Event):
    item: str
    amount: int


class Store(State):
    crates: dict[str, Crate] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.crates[event.item] = Crate(event.amount)


class CachedPropertyOnValue(PersistentActor[Store, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return sum(crate.volume for crate in self.state.crates.values())


# /// catalogue
# file = "crates.py"
# old = "* 10"
# new = "* 12"
# before = 12860
# after = 15432
# ///
