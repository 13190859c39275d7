"""A private field that is no cache: only events change it, and a snapshot must keep it."""

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Recorded(Event):
    item: str
    amount: int


class Line(State):
    cases: int = 0
    _carry: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self._carry += event.amount
        cases, self._carry = divmod(self._carry, 24)
        self.cases += cases

    def describe(self) -> str:
        return f"{self.cases} cases and {self._carry} loose"


class PrivateRunningValue(PersistentActor[Line, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.state.describe()

    @published
    def summary(self) -> str:
        return self.state.describe()


# /// catalogue
# old = "_carry, 24"
# new = "_carry, 20"
# before = "17 cases and 23 loose"
# after = "21 cases and 11 loose"
# ///
