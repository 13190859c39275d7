"""A view that looks up one row in a dict of 5,000 rows."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

ZONES = {postcode: {"zone": postcode // 100, "days": 1 + postcode % 3} for postcode in range(5_000)}


class Recorded(Event):
    item: str
    amount: int


class Address(State):
    postcode: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.postcode = event.amount * 100


class LargeDictInView(PersistentActor[Address, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return ZONES[self.state.postcode]["zone"]

    @published
    def summary(self) -> int:
        return ZONES[self.state.postcode]["zone"]


# /// catalogue
# old = "postcode // 100"
# new = "postcode // 50"
# before = 21
# after = 42
# ///
