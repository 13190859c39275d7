"""An attrs class in the state, replaced with ``evolve``."""

import attrs

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


@attrs.define
class Streak:
    length: int = 0
    best: int = 0

    def after(self, amount: int) -> "Streak":
        if amount < 10:
            return attrs.evolve(self, length=0)
        return Streak(self.length + 1, max(self.best, self.length + 1))


class Recorded(Event):
    item: str
    amount: int


class Habit(State):
    streak: Streak = field(default_factory=Streak)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.streak = self.streak.after(event.amount)


class AttrsInState(PersistentActor[Habit, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.streak.best

    @published
    def summary(self) -> int:
        return self.state.streak.best


# /// catalogue
# old = "amount < 10"
# new = "amount < 20"
# before = 6
# after = 2
# ///
