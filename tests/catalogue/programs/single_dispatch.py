"""``singledispatch``, with implementations that are all named ``_``."""

from functools import singledispatch

from actorkit import Event, PersistentActor, State, applies, command, published, query


@singledispatch
def weight(value) -> int:
    raise TypeError(value)


@weight.register
def _(value: int) -> int:
    return value * 10


@weight.register
def _(value: str) -> int:
    return len(value)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += weight(event.amount) + weight(event.item)


class SingleDispatch(PersistentActor[Ledger, Recorded]):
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
# old = "value * 10"
# new = "value * 11"
# before = 4388
# after = 4819
# ///
