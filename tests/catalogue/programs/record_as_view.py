"""A view with an index, whose record has an alternative constructor."""

from dataclasses import dataclass

from actorkit import Event, PersistentActor, State, applies, by_range, command, published, query


@dataclass(frozen=True)
class Availability:
    free: int
    low: bool

    @classmethod
    def of(cls, sold: int) -> "Availability":
        return cls(free=600 - sold, low=sold > 500)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class RecordAsView(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> Availability:
        return Availability.of(self.state.total)

    @published(indexes=[by_range("free")])
    def summary(self) -> Availability:
        return Availability.of(self.state.total)


# /// catalogue
# old = "sold > 500"
# new = "sold > 300"
# before = { free = 169, low = false }
# after = { free = 169, low = true }
# ///
