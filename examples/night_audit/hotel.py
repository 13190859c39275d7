"""A hotel that sells rooms by the night. It has one planted bug: docs/how-to/find-a-bug.md finds it in the console."""

from datetime import date, timedelta

from actorkit import Event, PersistentActor, Run, State, applies, command, field, query, workflow

__all__ = ["Booking", "Night", "night_audit"]


class Opened(Event):
    rooms: int


class RoomTaken(Event):
    booking: str


class RoomFreed(Event):
    booking: str


class Rooms(State):
    rooms: int = 0
    free: int = 0
    guests: dict[str, int] = field(default_factory=dict[str, int])
    """The number of rooms that each booking has."""

    @applies(Opened)
    def opened(self, event: Opened) -> None:
        self.rooms = self.free = event.rooms

    @applies(RoomTaken)
    def taken(self, event: RoomTaken) -> None:
        self.free -= 1
        self.guests[event.booking] = 1

    @applies(RoomFreed)
    def freed(self, event: RoomFreed) -> None:
        self.free += 1
        self.guests.pop(event.booking, None)


class Night(PersistentActor[Rooms, Opened | RoomTaken | RoomFreed], name="night"):
    """The rooms of one night. Its id is the date."""

    @command
    def open(self, rooms: int) -> None:
        self.emit(Opened(rooms))

    @command
    def take_room(self, booking: str) -> None:
        self.emit(RoomTaken(booking))

    @command
    def free_room(self, booking: str) -> None:
        self.emit(RoomFreed(booking))

    @query
    def count(self) -> dict[str, int]:
        return {"rooms": self.state.rooms, "free": self.state.free, "taken": sum(self.state.guests.values())}


class Booked(Event):
    arrival: date
    nights: int


class Cancelled(Event):
    pass


class NoShow(Event):
    pass


class Stay(State):
    status: str = ""
    arrival: date = date.min
    nights: int = 0

    @applies(Booked)
    def booked(self, event: Booked) -> None:
        self.status, self.arrival, self.nights = "booked", event.arrival, event.nights

    @applies(Cancelled)
    def cancelled(self, event: Cancelled) -> None:
        self.status = "cancelled"

    @applies(NoShow)
    def missed(self, event: NoShow) -> None:
        self.status = "no-show"


class Booking(PersistentActor[Stay, Booked | Cancelled | NoShow], name="booking"):
    """One stay. It takes a room in each of its nights by sending that night a message. Commands return those nights."""

    @command
    def book(self, arrival: date, nights: int) -> list[date]:
        self.emit(Booked(arrival, nights))
        days = self._days(nights)
        for day in days:
            self.send(self.get(Night, str(day)).take_room(self.entity_id))
        return days

    @command
    def cancel(self) -> list[date]:
        self.emit(Cancelled())
        return self._free_rooms(self._days(self.state.nights))

    @command
    def no_show(self) -> list[date]:
        self.emit(NoShow())
        return self._free_rooms(self._days(self.state.nights + 1))

    def _free_rooms(self, days: list[date]) -> list[date]:
        for day in days:
            self.send(self.get(Night, str(day)).free_room(self.entity_id))
        return days

    def _days(self, count: int) -> list[date]:
        return [self.state.arrival + timedelta(days=offset) for offset in range(count)]


@workflow
async def night_audit(run: Run) -> None:
    """Checks that the rooms of a night add up. The run's id is the date."""
    count = await run.get(Night, run.id).count()
    if count["taken"] + count["free"] != count["rooms"]:
        raise ValueError(f"{count['taken']} rooms are taken and {count['free']} are free, of {count['rooms']}")
