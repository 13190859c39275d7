"""A table of 10,000 records, which only the view reads."""

from typing import NamedTuple

from actorkit import Event, PersistentActor, State, applies, command, published, query


class Level(NamedTuple):
    title: str
    stars: int


LEVELS = [Level(f"level {points // 50}", points // 200) for points in range(10_000)]


class Recorded(Event):
    item: str
    amount: int


class Player(State):
    points: int = 0

    @applies(Recorded)
    def recorded(self, event: Recorded) -> None:
        self.points += event.amount


class LargeTableInView(PersistentActor[Player, Recorded]):
    @command
    def record(self, item: str, amount: int) -> None:
        self.emit(Recorded(item, amount))

    @query
    def result(self) -> str:
        return self.summary()

    @published
    def summary(self) -> str:
        level = LEVELS[min(self.state.points, len(LEVELS) - 1)]
        return level.title + "*" * level.stars


# /// catalogue
# old = "points // 50"
# new = "points // 40"
# before = "level 8**"
# after = "level 10**"
# ///
