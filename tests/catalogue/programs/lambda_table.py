"""A strategy table of lambdas and built-in functions."""

import operator

from actorkit import Event, PersistentActor, State, applies, command, published, query

RULES = {"tea": lambda units: units * 2, "rice": lambda units: units + 5, "soap": abs, "wine": operator.neg}


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += RULES[event.item](event.amount)


class LambdaTable(PersistentActor[Ledger, Recorded]):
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
# old = "units + 5"
# new = "units + 6"
# before = 362
# after = 367
# ///
