"""A private field that caches a sum until the next event."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

PRICES = {"tea": 350, "rice": 120, "soap": 199, "wine": 899}


class Recorded(Event):
    item: str
    amount: int


class Stock(State):
    units: dict[str, int] = field(default_factory=dict)
    _worth: int | None = None

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.units[event.item] = self.units.get(event.item, 0) + event.amount
        self._worth = None

    def worth(self) -> int:
        if self._worth is None:
            self._worth = sum(PRICES[item] * units for item, units in self.units.items())
        return self._worth


class PrivateFieldCache(PersistentActor[Stock, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.worth()

    @published
    def summary(self) -> int:
        return self.state.worth()


# /// catalogue
# old = "PRICES[item] * units"
# new = "PRICES[item] * (units - 1)"
# before = 164665
# after = 163097
# ///
