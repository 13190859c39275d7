"""Shares as fractions, which the state keeps as two integers."""

from fractions import Fraction

from actorkit import Event, PersistentActor, State, applies, command, published, query

ROYALTY = Fraction(1, 8)


class Recorded(Event):
    item: str
    amount: int


class Royalties(State):
    numerator: int = 0
    denominator: int = 1

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        owed = Fraction(self.numerator, self.denominator) + ROYALTY * event.amount
        self.numerator, self.denominator = owed.as_integer_ratio()


class ExactFractions(PersistentActor[Royalties, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.summary()

    @published
    def summary(self) -> str:
        return str(Fraction(self.state.numerator, self.state.denominator))


# /// catalogue
# old = "Fraction(1, 8)"
# new = "Fraction(1, 7)"
# before = "431/8"
# after = "431/7"
# ///
