"""A generic record with methods named like those of a list."""

from dataclasses import dataclass
from typing import Generic, TypeVar

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

T = TypeVar("T")


@dataclass
class Recent(Generic[T]):
    entries: list[T]

    def append(self, entry: T) -> None:
        self.entries.append(entry)
        del self.entries[:-5]

    def __iter__(self):
        return iter(self.entries)


class Recorded(Event):
    item: str
    amount: int


class Meter(State):
    recent: Recent[int] = field(default_factory=lambda: Recent([]))

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.recent.append(event.amount)


class GenericContainer(PersistentActor[Meter, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return sum(self.state.recent)

    @published
    def summary(self) -> int:
        return sum(self.state.recent)


# /// catalogue
# old = ":-5"
# new = ":-8"
# before = 95
# after = 172
# ///
