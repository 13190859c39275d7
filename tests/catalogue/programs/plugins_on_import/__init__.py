"""Plug-in modules that are discovered, and register themselves on import."""

import importlib
import pkgutil

from actorkit import Event, PersistentActor, State, applies, command, published, query

from . import plugins
from .registry import CHARGES

for plugin in pkgutil.iter_modules(plugins.__path__):
    importlib.import_module(f"{plugins.__name__}.{plugin.name}")


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        for charge in CHARGES:
            self.total += charge(event.amount)


class PluginsOnImport(PersistentActor[Ledger, Recorded]):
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
# file = "plugins/packaging.py"
# old = "2 * units"
# new = "3 * units"
# before = 1912
# after = 2343
# ///
