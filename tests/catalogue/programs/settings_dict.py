"""Settings in a dict, beside a host name that no handler reads."""

import os

from actorkit import Event, PersistentActor, State, applies, command, published, query

CONFIG = {"host": os.environ.get("SHOP_HOST", "localhost"), "deposit_cents": 25}


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * CONFIG["deposit_cents"]


class SettingsDict(PersistentActor[Ledger, Recorded]):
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
# old = '"deposit_cents": 25'
# new = '"deposit_cents": 15'
# before = 10775
# after = 6465
# ///
