"""An environment variable chooses between two definitions of a function."""

import math
import os

from actorkit import Event, PersistentActor, State, applies, command, published, query

if os.environ.get("ROUND_UP") == "1":

    def dozens(units: int) -> int:
        return math.ceil(units / 12)
else:

    def dozens(units: int) -> int:
        return units // 12


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += dozens(event.amount)


class EnvironmentSwitch(PersistentActor[Ledger, Recorded]):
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
# environment = { ROUND_UP = "1" }
# before = 25
# after = 45
# ///
