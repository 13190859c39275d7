"""Nested ``SimpleNamespace`` settings, with a process id."""

import os
from types import SimpleNamespace

from actorkit import Event, PersistentActor, State, applies, command, published, query

settings = SimpleNamespace(
    server=SimpleNamespace(port=os.environ.get("SHOP_PORT"), pid=os.getpid()),
    loyalty=SimpleNamespace(points_each=3),
)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * settings.loyalty.points_each


class SettingsNamespace(PersistentActor[Ledger, Recorded]):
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
# old = "points_each=3"
# new = "points_each=5"
# before = 1293
# after = 2155
# ///
