"""A ``Counter`` with ``update``, ``subtract`` and ``most_common``."""

from collections import Counter

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

SAMPLES = Counter(tea=1, wine=2)


class Recorded(Event):
    item: str
    amount: int


class Sales(State):
    sold: Counter[str] = field(default_factory=Counter)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.sold.update({event.item: event.amount})
        self.sold.subtract(SAMPLES)


class CounterMethods(PersistentActor[Sales, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> list[int]:
        return self.summary()

    @published
    def summary(self) -> list[int]:
        return [units for _, units in self.state.sold.most_common(2)]


# /// catalogue
# old = "tea=1, wine=2"
# new = "tea=1, rice=1, soap=1, wine=3"
# before = [135, 90]
# after = [114, 85]
# ///
