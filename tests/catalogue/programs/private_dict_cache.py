"""A private dict in the state, which reads fill and events evict from."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


class Recorded(Event):
    item: str
    amount: int


class Shelf(State):
    units: dict[str, int] = field(default_factory=dict)
    _labels: dict[str, str] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.units[event.item] = self.units.get(event.item, 0) + event.amount
        self._labels.pop(event.item, None)

    def label(self, item: str) -> str:
        if item not in self._labels:
            self._labels[item] = f"{item.title()} {self.units[item]}"
        return self._labels[item]


class PrivateDictCache(PersistentActor[Shelf, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.summary()

    @published
    def summary(self) -> str:
        return ", ".join(map(self.state.label, sorted(self.state.units)))


# /// catalogue
# old = "item.title()"
# new = "item.upper()"
# before = "Rice 90, Soap 135, Tea 106, Wine 100"
# after = "RICE 90, SOAP 135, TEA 106, WINE 100"
# ///
