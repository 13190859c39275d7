"""Rules that register themselves through ``__init_subclass__``."""

from typing import ClassVar

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Rule:
    all: ClassVar[list["Rule"]] = []

    def __init_subclass__(cls) -> None:
        Rule.all.append(cls())


class LargeOrder(Rule):
    def risk(self, item: str, amount: int) -> int:
        return amount // 15


class Alcohol(Rule):
    def risk(self, item: str, amount: int) -> int:
        return 3 if item == "wine" else 0


class Recorded(Event):
    item: str
    amount: int


class Ledger(State):
    total: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.total += sum(rule.risk(event.item, event.amount) for rule in Rule.all)


class SubclassRegistry(PersistentActor[Ledger, Recorded]):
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
# old = "return 3 if"
# new = "return 5 if"
# before = 34
# after = 44
# ///
