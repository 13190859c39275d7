"""A setter that keeps a value within its bounds."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

from .tanks import Tank


class Recorded(Event):
    item: str
    amount: int


class Depot(State):
    tank: Tank = field(default_factory=Tank)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.tank.level += event.amount


class PropertySetter(PersistentActor[Depot, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.tank.level

    @published
    def summary(self) -> int:
        return self.state.tank.level


# /// catalogue
# file = "tanks.py"
# old = "300)"
# new = "350)"
# before = 300
# after = 350
# ///
