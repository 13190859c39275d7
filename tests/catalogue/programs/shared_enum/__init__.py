"""An enum from another module arrives in an event, and the state reads its attribute."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .sizes import Size


class Recorded(Event):
    size: Size
    count: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += event.size.litres * event.count


class SharedEnum(PersistentActor[Ledger, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(Size.LARGE if item == "wine" else Size.SMALL, amount))

    @query
    def result(self) -> int:
        return self.state.total

    @published
    def summary(self) -> int:
        return self.state.total


# /// catalogue
# file = "sizes.py"
# old = '("large", 50)'
# new = '("large", 60)'
# before = 11620
# after = 12620
# ///
