"""A loop over an enum, which gains a member."""

from enum import IntEnum

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Coin(IntEnum):
    TEN = 10
    FIVE = 5
    ONE = 1


class Recorded(Event):
    item: str
    amount: int


class Till(State):
    coins: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        rest = event.amount
        for coin in sorted(Coin, reverse=True):
            count, rest = divmod(rest, coin)
            self.coins += count


class EnumNewMember(PersistentActor[Till, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.coins

    @published
    def summary(self) -> int:
        return self.state.coins


# /// catalogue
# old = "    ONE = 1"
# new = "    TWO = 2\n    ONE = 1"
# before = 85
# after = 69
# ///
