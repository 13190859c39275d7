"""A bounded ``deque`` in the state, and ``statistics`` in the view."""

import statistics
from collections import deque

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

WINDOW = 6


class Recorded(Event):
    item: str
    amount: int


class Sensor(State):
    window: deque[int] = field(default_factory=lambda: deque(maxlen=WINDOW))

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.window.append(event.amount)


class MovingStatistics(PersistentActor[Sensor, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.summary()

    @published
    def summary(self) -> str:
        return f"{statistics.fmean(self.state.window or [0]):.2f}"


# /// catalogue
# old = "WINDOW = 6"
# new = "WINDOW = 9"
# before = "18.50"
# after = "19.67"
# ///
