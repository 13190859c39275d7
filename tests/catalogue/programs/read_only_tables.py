"""A ``ChainMap`` of overrides in front of a ``MappingProxyType``."""

from collections import ChainMap
from types import MappingProxyType

from actorkit import Event, PersistentActor, State, applies, command, published, query

LIST_PRICES = MappingProxyType({"tea": 350, "rice": 120, "soap": 199, "wine": 899})
OFFERS = {"wine": 799}
PRICES = ChainMap(OFFERS, LIST_PRICES)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += PRICES[event.item] * event.amount


class ReadOnlyTables(PersistentActor[Ledger, Recorded]):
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
# old = '{"wine": 799}'
# new = '{"wine": 799, "tea": 299}'
# before = 154665
# after = 149259
# ///
