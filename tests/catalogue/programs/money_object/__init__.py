"""A frozen ``Money`` value with operators, and a method named ``subtract``."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

from .money import FEE, Money


class Recorded(Event):
    item: str
    amount: int


class Wallet(State):
    balance: Money = field(default_factory=Money)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.balance += Money(event.amount * 100).subtract(FEE)


class MoneyObject(PersistentActor[Wallet, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.balance.cents

    @published
    def summary(self) -> int:
        return self.state.balance.cents


# /// catalogue
# file = "money.py"
# old = "Money(30)"
# new = "Money(25)"
# before = 42470
# after = 42575
# ///
