"""A fallback for an optional module that is not installed."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

try:
    from ._speedups import check_digit
except ImportError:

    def check_digit(number: int) -> int:
        return sum(map(int, str(number))) % 10


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += check_digit(event.amount)


class OptionalImport(PersistentActor[Ledger, Recorded]):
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
# old = "% 10"
# new = "% 7"
# before = 95
# after = 62
# ///
