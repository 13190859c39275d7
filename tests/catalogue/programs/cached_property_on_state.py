"""A ``cached_property`` of the state, which each event invalidates."""

from functools import cached_property

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

PRICES = {"tea": 350, "rice": 120, "soap": 199, "wine": 899}


class Recorded(Event):
    item: str
    amount: int


class Stock(State, dict=True):
    units: dict[str, int] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.units[event.item] = self.units.get(event.item, 0) + event.amount
        self.__dict__.pop("worth", None)

    @cached_property
    def worth(self) -> int:
        return sum(PRICES[item] * units for item, units in self.units.items())


class CachedPropertyOnState(PersistentActor[Stock, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.worth

    @published
    def summary(self) -> int:
        return self.state.worth


# /// catalogue
# old = '"soap": 199'
# new = '"soap": 219'
# before = 164665
# after = 167365
# ///
