"""A state inherits its ``@applies`` method from another module, and overrides a hook."""

from actorkit import PersistentActor, command, published, query

from .base import Account, Recorded


class Savings(Account):
    def credited(self, amount: int) -> int:
        return super().credited(amount) + amount // 10


class StateInheritance(PersistentActor[Savings, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.balance

    @published
    def summary(self) -> int:
        return self.state.balance


# /// catalogue
# old = "amount // 10"
# new = "amount // 5"
# before = 444
# after = 488
# ///
