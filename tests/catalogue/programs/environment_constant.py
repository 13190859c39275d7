"""An environment variable that is read at import."""

import os

from actorkit import Event, PersistentActor, State, applies, command, published, query

BONUS_FROM = int(os.getenv("BONUS_FROM", "30"))


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount
        if event.amount >= BONUS_FROM:
            self.total += 10


class EnvironmentConstant(PersistentActor[Ledger, Recorded]):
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
# environment = { BONUS_FROM = "20" }
# before = 481
# after = 541
# ///
