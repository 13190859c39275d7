"""A private attribute that is no field, on a record in the state."""

import statistics
from dataclasses import dataclass

from actorkit import Event, PersistentActor, State, applies, command, field, published, query


@dataclass
class Samples:
    values: list[int]

    def __post_init__(self) -> None:
        self._median = None

    def add(self, value: int) -> None:
        self.values = [*self.values[-4:], value]
        self._median = None

    def median(self) -> int:
        if self._median is None:
            self._median = statistics.median_low(self.values)
        return self._median


class Recorded(Event):
    item: str
    amount: int


class Gauge(State):
    samples: Samples = field(default_factory=lambda: Samples([0]))

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.samples.add(event.amount)


class PrivateAttributeCache(PersistentActor[Gauge, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> int:
        return self.state.samples.median()

    @published
    def summary(self) -> int:
        return self.state.samples.median()


# /// catalogue
# old = "[-4:]"
# new = "[-14:]"
# before = 21
# after = 22
# ///
