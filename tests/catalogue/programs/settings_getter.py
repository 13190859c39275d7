"""A cached ``get_settings()``, as FastAPI applications have it."""

import os
from dataclasses import dataclass
from functools import lru_cache

from actorkit import Event, PersistentActor, State, applies, command, published, query


@dataclass
class Settings:
    host: str
    markup_percent: int


@lru_cache
def get_settings() -> Settings:
    return Settings(host=os.environ.get("SHOP_HOST", "localhost"), markup_percent=30)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount * (100 + get_settings().markup_percent)


class SettingsGetter(PersistentActor[Ledger, Recorded]):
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
# old = "percent=30"
# new = "percent=35"
# before = 56030
# after = 58185
# ///
