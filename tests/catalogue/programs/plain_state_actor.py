"""No idiom at all."""

from actorkit import State, StateActor, command, published, query


class Ledger(State):
    total: int = 0


class PlainStateActor(StateActor[Ledger]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.state.total += amount

    @query
    def result(self) -> int:
        return self.summary()

    @published
    def summary(self) -> int:
        return self.state.total * 2


# /// catalogue
# old = "self.state.total * 2"
# new = "self.state.total * 3"
# before = 862
# after = 1293
# ///
