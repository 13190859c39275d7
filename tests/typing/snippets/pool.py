"""The actor that the snippets use. No line here may be reported."""

# pyright: strict

from datetime import UTC, datetime, timedelta

from actorkit import Event, PersistentActor, Rejected, State, added, applies, command, field, published, query


class Reserved(Event):
    reservation: str
    units: int


class Released(Event, name="released"):
    reservation: str


class Noted(Event):
    text: str
    author: str = added(default="")
    tags: list[str] = added(default_factory=list[str])
    priority: int | None = added(default=None, name="prio")


class PoolState(State):
    free: int = 10
    held: dict[str, int] = field(default_factory=dict[str, int])

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.free -= event.units
        self.held[event.reservation] = event.units

    @applies(Released)
    def released(self, event: Released) -> None:
        self.free += self.held.pop(event.reservation)


class Pool(PersistentActor[PoolState, Reserved | Released]):
    @command
    def reserve(self, units: int) -> str:
        if units > self.state.free:
            raise Rejected("sold out")
        reservation = self.context.new_id()
        self.emit(Reserved(reservation, units))
        self.remind(f"expire {reservation}", self.release(reservation, force=True), after=timedelta(minutes=15))
        return reservation

    @command
    def release(self, reservation: str, *, force: bool = False) -> int:
        self.emit(Released(reservation))
        self.forget(f"expire {reservation}")
        return self.state.free

    @command
    def lend(self, to: str, units: int) -> None:
        self.emit(Reserved(f"lent to {to}", units))
        self.send(self.get(Pool, to).release(f"lent to {self.entity_id}"))
        self.remind("remind", self.get(Pool, to).reserve(units), at=datetime(2030, 1, 1, tzinfo=UTC))

    @query
    def free(self) -> int:
        return self.state.free

    @query
    def held(self) -> dict[str, int]:
        return self.state.held

    @query
    def look(self, number: int) -> str | None:
        return f"{number}"

    @published
    def availability(self) -> int | None:
        return self.state.free

    @published(version=2)
    def described(self) -> str:
        return f"{self.state.free} are free"
