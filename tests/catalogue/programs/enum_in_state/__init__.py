"""An enum in the state, whose property only the view reads."""

from actorkit import Event, PersistentActor, State, applies, command, published, query

from .tiers import Tier


class Recorded(Event):
    item: str
    amount: int


class Membership(State):
    spent: int = 0
    tier: Tier = Tier.BASIC

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.spent += event.amount
        if self.spent > 100:
            self.tier = Tier.GOLD


class EnumInState(PersistentActor[Membership, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return self.state.spent * self.state.tier.cashback_percent // 100


# /// catalogue
# file = "tiers.py"
# old = "Tier.GOLD: 5"
# new = "Tier.GOLD: 8"
# before = 21
# after = 34
# ///
