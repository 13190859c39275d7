"""A loop over a set, in which the order is harmless."""

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


class Recorded(Event):
    item: str
    amount: int


class Room(State):
    members: set[str] = field(default_factory=set)
    unread: dict[str, int] = field(default_factory=dict)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.members.add(event.item)
        self.unread.setdefault(event.item, 0)
        for name in self.members:
            self.unread[name] += 1


class SetIteration(PersistentActor[Room, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return sum(self.state.unread.values())

    @published
    def summary(self) -> int:
        return sum(self.state.unread.values())


# /// catalogue
# old = "[name] += 1"
# new = "[name] += name != event.item"
# before = 78
# after = 57
# ///
