"""What the chat stores, and what it only shows."""

from dataclasses import dataclass
from datetime import datetime

from actorkit import Event, PersistentActor, Presence, State, applies, by, by_range, command, published, query


class Posted(Event, name="chat.posted"):
    name: str
    text: str
    time: datetime


class Activity(State):
    """The messages stay in the journal, so the state has a fixed size."""

    last: datetime | None = None

    @applies(Posted)
    def posted(self, event: Posted) -> None:
        self.last = event.time


@dataclass(frozen=True)
class Listing:
    last: datetime | None


class Room(PersistentActor[Activity, Posted], name="chat.room"):
    @command
    def post(self, name: str, text: str) -> None:
        self.emit(Posted(name, text, self.context.now))

    @query
    def newest(self) -> int:
        return self.version

    @published(indexes=[by_range("last")])
    def listing(self) -> Listing:
        return Listing(self.state.last)


@dataclass(frozen=True)
class Seen:
    room: str
    name: str


online = Presence("chat.online", Seen, indexes=[by("room")])
typing = Presence("chat.typing", Seen, indexes=[by("room")])
