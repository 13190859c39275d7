"""A compiled regular expression."""

import re

from actorkit import Event, PersistentActor, State, applies, command, published, query

PERISHABLE = re.compile(r"^(tea|rice)$", re.IGNORECASE)


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if PERISHABLE.match(event.item):
            self.total += event.amount


class CompiledRegex(PersistentActor[Ledger, Recorded]):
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
# old = "(tea|rice)"
# new = "(tea|rice|wine)"
# before = 196
# after = 296
# ///
