"""The two passes of the hour that a time zone repeats are equal in Python, but an index tells them apart."""

from datetime import datetime
from zoneinfo import ZoneInfo

import msgspec

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command, published
from actorkit.persistence.indexes import by, by_each, by_range

FIRST = datetime(2027, 10, 31, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
SECOND = FIRST.replace(fold=1)


class Moved(Event, name="tests.night-train-moved"):
    at: datetime


class Departure(State):
    at: datetime = FIRST

    @applies(Moved)
    def moved(self, event: Moved) -> None:
        self.at = event.at


class Times(msgspec.Struct, frozen=True):
    exact: datetime
    ranged: datetime
    listed: tuple[datetime, ...]


class NightTrain(PersistentActor[Departure, Moved], name="tests.night-train"):
    @command
    def move(self, at: datetime) -> None:
        self.emit(Moved(at))

    @published(indexes=[by("exact"), by_range("ranged"), by_each("listed")])
    def times(self) -> Times:
        return Times(self.state.at, self.state.at, (self.state.at,))


async def test_an_entry_moves_between_the_two_passes():
    async with ActorSystem("memory://") as system:
        view = system.view(NightTrain.times)
        await view.caught_up(deadline_s=60)
        for at, other in [(FIRST, SECOND), (SECOND, FIRST), (FIRST, SECOND)]:
            await system.get(NightTrain, "a").move(at)
            for name in Times.__struct_fields__:
                assert list(view.find(**{name: at}).entries) == ["a"]
                assert not view.find(**{name: other}).entries
