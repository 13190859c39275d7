"""A decorator whose wrapper changes the result."""

from functools import wraps

from actorkit import Event, PersistentActor, State, applies, command, published, query


def never_negative(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return max(0, function(*args, **kwargs))

    return wrapper


@never_negative
def after_voucher(amount: int) -> int:
    return amount - 10


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += after_voucher(event.amount)


class DecoratorFunction(PersistentActor[Ledger, Recorded]):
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
# old = "max(0,"
# new = "max(1,"
# before = 245
# after = 250
# ///
