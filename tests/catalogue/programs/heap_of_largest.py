"""``heapq`` changes a list of the state."""

import heapq

from actorkit import Event, PersistentActor, State, applies, command, field, published, query

KEPT = 3


class Recorded(Event):
    item: str
    amount: int


class Leaderboard(State):
    largest: list[int] = field(default_factory=list)

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        heapq.heappush(self.largest, event.amount)
        if len(self.largest) > KEPT:
            heapq.heappop(self.largest)


class HeapOfLargest(PersistentActor[Leaderboard, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> list[int]:
        return heapq.nlargest(10, self.state.largest)

    @published
    def summary(self) -> list[int]:
        return heapq.nlargest(10, self.state.largest)


# /// catalogue
# old = "KEPT = 3"
# new = "KEPT = 5"
# before = [40, 39, 35]
# after = [40, 39, 35, 34, 33]
# ///
