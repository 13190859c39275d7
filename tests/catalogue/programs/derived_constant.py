"""A constant that is computed from other constants."""

import math

from actorkit import Event, PersistentActor, State, applies, command, published, query

MINUTES_PER_SHIFT = 8 * 60
BREAK_MINUTES = 30
WORKING_MINUTES = MINUTES_PER_SHIFT - BREAK_MINUTES


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += math.ceil(event.amount * 100 / WORKING_MINUTES)


class DerivedConstant(PersistentActor[Ledger, Recorded]):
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
# old = "BREAK_MINUTES = 30"
# new = "BREAK_MINUTES = 60"
# before = 105
# after = 113
# ///
