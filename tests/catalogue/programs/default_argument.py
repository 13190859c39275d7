"""A constant that reaches the code only as a default argument."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

BOX_SIZE = 6


def boxes_for(units: int, *, size: int = BOX_SIZE) -> int:
    return -(-units // size)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += boxes_for(event.amount)


class DefaultArgument(PersistentActor[Ledger, Recorded]):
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
# old = "BOX_SIZE = 6"
# new = "BOX_SIZE = 8"
# before = 78
# after = 64
# ///
