"""A settings object of a plain class with a host name. Only the view reads the object."""

import os

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Config:
    def __init__(self) -> None:
        self.host = os.environ.get("SHOP_HOST", "localhost")
        self.capacity = 1_000


config = Config()


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class SettingsPlainClass(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return config.capacity - self.state.total

    @published
    def summary(self) -> int:
        return config.capacity - self.state.total


# /// catalogue
# old = "1_000"
# new = "1_200"
# before = 569
# after = 769
# ///
