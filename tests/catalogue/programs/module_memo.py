"""A memo dict in the module, which grows as the program runs."""

import math

from actorkit import Event, PersistentActor, State, applies, command, published, query

_memo: dict[int, int] = {}


def setup_minutes(units: int) -> int:
    if units not in _memo:
        _memo[units] = 5 + math.isqrt(units)
    return _memo[units]


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += setup_minutes(event.amount)


class ModuleMemo(PersistentActor[Ledger, Recorded]):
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
# old = "5 + math"
# new = "7 + math"
# before = 187
# after = 229
# ///
