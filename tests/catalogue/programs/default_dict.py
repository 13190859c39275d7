"""A ``defaultdict`` of sets in the state."""

from collections import defaultdict

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


def size_class(amount: int) -> int:
    return amount // 10


class Recorded(Event):
    item: str
    amount: int


class Assortment(State):
    sizes: defaultdict[str, set[int]] = field(default_factory=lambda: defaultdict(set))

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.sizes[event.item].add(size_class(event.amount))


class DefaultDict(PersistentActor[Assortment, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return sum(map(len, self.state.sizes.values()))

    @published
    def summary(self) -> int:
        return sum(map(len, self.state.sizes.values()))


# /// catalogue
# old = "// 10"
# new = "// 20"
# before = 15
# after = 9
# ///
