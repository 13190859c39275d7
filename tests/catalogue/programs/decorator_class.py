"""A decorator that is a class, and counts its calls for monitoring."""

import functools

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Surcharged:
    def __init__(self, function):
        functools.update_wrapper(self, function)
        self.function = function
        self.calls = 0

    def __call__(self, amount: int) -> int:
        self.calls += 1
        return self.function(amount) + 15


@Surcharged
def fare(kilometres: int) -> int:
    return 30 * kilometres


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += fare(event.amount)


class DecoratorClass(PersistentActor[Ledger, Recorded]):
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
# old = "+ 15"
# new = "+ 20"
# before = 13245
# after = 13350
# ///
