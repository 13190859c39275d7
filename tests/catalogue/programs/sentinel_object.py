"""A sentinel, whose ``repr`` differs between processes."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

MISSING = object()
QUOTAS = {"tea": 10, "rice": None}


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        quota = QUOTAS.get(event.item, MISSING)
        if quota is MISSING:
            return
        self.total += min(event.amount, quota or event.amount)


class SentinelObject(PersistentActor[Ledger, Recorded]):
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
# old = '"tea": 10'
# new = '"tea": 15'
# before = 136
# after = 156
# ///
