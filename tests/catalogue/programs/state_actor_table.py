"""A ``StateActor`` whose view values the stock from a table."""

from actorkit import State, StateActor, command, field, published, query

PRICES = {"tea": 350, "rice": 120, "soap": 199, "wine": 899}


class Stock(State):
    units: dict[str, int] = field(default_factory=dict)


class StateActorTable(StateActor[Stock]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.state.units[item] = self.state.units.get(item, 0) + amount

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return sum(PRICES[item] * units for item, units in self.state.units.items())


# /// catalogue
# old = '"wine": 899'
# new = '"wine": 949'
# before = 164665
# after = 169665
# ///
