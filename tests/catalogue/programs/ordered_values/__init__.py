"""``total_ordering`` decides which bid wins."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

from .bids import Bid


class Recorded(Event):
    item: str
    amount: int


class Auction(State):
    best: Bid = field(default_factory=Bid)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.best = max(self.best, Bid(event.item, event.amount))


class OrderedValues(PersistentActor[Auction, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.summary()

    @published
    def summary(self) -> str:
        return f"{self.state.best.item} at {self.state.best.price}"


# /// catalogue
# file = "bids.py"
# old = "self.price < other.price"
# new = "min(self.price, 30) < min(other.price, 30)"
# before = "wine at 40"
# after = "tea at 33"
# ///
