"""A decorator with an argument between ``@published`` and the method."""

from functools import wraps

from actorkit import Event, PersistentActor, State, applies, command, published, query


def rounded_to(step: int):
    def decorate(method):
        @wraps(method)
        def wrapper(self):
            return method(self) // step * step

        return wrapper

    return decorate


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.amount


class DecoratedView(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    @rounded_to(10)
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# old = "@rounded_to(10)"
# new = "@rounded_to(100)"
# before = 430
# after = 400
# ///
