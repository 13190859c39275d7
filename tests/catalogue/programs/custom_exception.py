"""An exception class decides which branch runs."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Skipped(Exception):
    pass


class TooSmall(Skipped):
    penalty = 2


def checked(amount: int) -> int:
    if amount < 10:
        raise TooSmall
    return amount


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        try:
            self.total += checked(event.amount)
        except Skipped as error:
            self.total -= error.penalty


class CustomException(PersistentActor[Ledger, Recorded]):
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
# old = "penalty = 2"
# new = "penalty = 5"
# before = 407
# after = 395
# ///
