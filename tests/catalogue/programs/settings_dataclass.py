"""A settings dataclass with a port, which differs between processes and which no handler reads."""

import os
from dataclasses import dataclass

from actorkit import Event, PersistentActor, State, applies, command, published, query


@dataclass(frozen=True)
class Settings:
    port: int
    fee_cents: int = 40


settings = Settings(port=int(os.environ.get("SHOP_PORT", "8000")))


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * 100 + settings.fee_cents


class SettingsDataclass(PersistentActor[Ledger, Recorded]):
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
# old = "int = 40"
# new = "int = 45"
# before = 43940
# after = 44045
# ///
