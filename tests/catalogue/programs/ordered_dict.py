"""An ``OrderedDict`` that evicts its oldest entry."""

from collections import OrderedDict

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

SLOTS = 3


class Recorded(Event):
    item: str
    amount: int


class Dispenser(State):
    loaded: OrderedDict[str, int] = field(default_factory=OrderedDict)
    reloads: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        if event.item not in self.loaded:
            self.reloads += 1
        self.loaded[event.item] = event.amount
        self.loaded.move_to_end(event.item)
        if len(self.loaded) > SLOTS:
            self.loaded.popitem(last=False)


class OrderedDict(PersistentActor[Dispenser, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.reloads

    @published
    def summary(self) -> int:
        return self.state.reloads


# /// catalogue
# old = "SLOTS = 3"
# new = "SLOTS = 4"
# before = 21
# after = 4
# ///
