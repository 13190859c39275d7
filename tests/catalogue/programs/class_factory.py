"""A function that makes classes."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


def unit_of(grams_each: int) -> type:
    class Unit:
        @staticmethod
        def to_grams(count: int) -> int:
            return count * grams_each

    return Unit


Ounce = unit_of(28)
Pound = unit_of(450)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        unit = Ounce if event.item == "tea" else Pound
        self.total += unit.to_grams(event.amount)


class ClassFactory(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "unit_of(450)"
# new = "unit_of(454)"
# before = 149218
# after = 150518
# ///
