"""The actor that is measured."""

from actorkit import Event, PersistentActor, State, applies, command, query

__all__ = ["Counter"]


class Reserved(Event):
    """Units were taken."""

    reservation: str
    units: int


class CounterState(State):
    """What is free, and nothing that grows: else the growing state would be what is measured."""

    free: int = 10**12

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.free -= event.units


class Counter(PersistentActor[CounterState, Reserved]):
    """Takes commands for ever."""

    @command
    def reserve(self, units: int) -> str:
        reservation = self.context.new_id()
        self.emit(Reserved(reservation, units))
        return reservation

    @command
    def pass_on(self, units: int, to: str) -> str:
        """As ``reserve``, and has another one do the same."""
        self.send(self.get(Counter, to).reserve(units))
        reservation = self.context.new_id()
        self.emit(Reserved(reservation, units))
        return reservation

    @query
    def free(self) -> int:
        return self.state.free
