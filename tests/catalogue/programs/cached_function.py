"""A recursive function under ``functools.cache``."""

from functools import cache

from actorkit import Event, PersistentActor, State, applies, command, published, query


@cache
def packs_for(units: int) -> int:
    if units <= 0:
        return 0
    return 1 + min(packs_for(units - size) for size in (1, 4, 9))


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += packs_for(event.amount)


class CachedFunction(PersistentActor[Ledger, Recorded]):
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
# old = "(1, 4, 9)"
# new = "(1, 4, 12)"
# before = 58
# after = 45
# ///
