"""Functions that a factory and ``partial`` produce, in a pipeline."""

import operator
from functools import partial, reduce

from actorkit import Event, PersistentActor, State, applies, command, published, query


def percent_off(percent: int):
    def apply(cents: int) -> int:
        return cents * (100 - percent) // 100

    return apply


PIPELINE = (partial(operator.mul, 100), percent_off(10), partial(max, 250))


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += reduce(lambda cents, step: step(cents), PIPELINE, event.amount)


class ClosuresAndPartials(PersistentActor[Ledger, Recorded]):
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
# old = "percent_off(10)"
# new = "percent_off(15)"
# before = 38950
# after = 36800
# ///
