"""A table that is read from a data file at import."""

import tomllib
from importlib.resources import files

from actorkit import Event, PersistentActor, State, applies, command, published, query

PRICES = tomllib.loads(files(__name__).joinpath("prices.toml").read_text())


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += PRICES[event.item] * event.amount


class TableFromFile(PersistentActor[Ledger, Recorded]):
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
# file = "prices.toml"
# old = "tea = 350"
# new = "tea = 375"
# before = 164665
# after = 167315
# ///
