"""Constants in a class, which serves as a namespace, and a ``ClassVar`` of the state."""

from typing import ClassVar

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Limits:
    PER_ORDER = 25
    PER_DAY = 400


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    POINTS_EACH: ClassVar[int] = 3
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += min(event.amount, Limits.PER_ORDER) * self.POINTS_EACH


class ClassConstants(PersistentActor[Ledger, Recorded]):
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
# old = "POINTS_EACH: ClassVar[int] = 3"
# new = "POINTS_EACH: ClassVar[int] = 4"
# before = 1098
# after = 1464
# ///
