"""A set's order becomes the order of a dict, which the view sorts."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

TAGS = {"tea": {"drink", "dry", "food"}, "rice": {"dry", "food"}, "soap": {"dry", "home"}, "wine": {"drink"}}


class Recorded(Event):
    item: str
    amount: int


class Sales(State):
    units: dict[str, int] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        for tag in TAGS[event.item]:
            self.units[tag] = self.units.get(tag, 0) + event.amount


class SetFillsDict(PersistentActor[Sales, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> list[int]:
        return self.summary()

    @published
    def summary(self) -> list[int]:
        return [units for _, units in sorted(self.state.units.items())]


# /// catalogue
# old = '"wine": {"drink"}'
# new = '"wine": {"drink", "food"}'
# before = [206, 331, 196, 135]
# after = [206, 331, 296, 135]
# ///
