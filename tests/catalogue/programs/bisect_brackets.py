"""Price brackets, found with ``bisect``."""

import bisect

from actorkit import Event, PersistentActor, State, applies, command, published, query

BREAKS = [10, 20, 35]
UNIT_PRICES = [100, 90, 80, 70]


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * UNIT_PRICES[bisect.bisect(BREAKS, event.amount)]


class BisectBrackets(PersistentActor[Ledger, Recorded]):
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
# old = "[10, 20, 35]"
# new = "[10, 25, 35]"
# before = 34500
# after = 35160
# ///
