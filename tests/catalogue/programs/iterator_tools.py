"""A view from ``groupby``, ``islice`` and a generator function."""

import itertools

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


def runs(amounts):
    for _, run in itertools.groupby(amounts, key=lambda amount: amount >= 20):
        yield sum(run)


class Recorded(Event):
    item: str
    amount: int


class History(State):
    amounts: list[int] = field(default_factory=list)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.amounts = [*self.amounts[-11:], event.amount]


class IteratorTools(PersistentActor[History, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> list[int]:
        return self.summary()

    @published
    def summary(self) -> list[int]:
        return list(itertools.islice(runs(self.state.amounts), 3))


# /// catalogue
# old = ">= 20"
# new = ">= 10"
# before = [34, 11, 28]
# after = [73, 5, 147]
# ///
