"""A ship as an entity, and a reader of its stream."""

from contextlib import aclosing

from actorkit import ActorSystem, Deleted, PersistentActor, command, query
from examples.shipping import rules
from examples.shipping.rules import ShipEvent, ShipState, Unloaded


class Ship(PersistentActor[ShipState, ShipEvent], name="example-ship"):
    """One ship. Its id is its name. Each command can raise ``Impossible``."""

    @command
    def depart(self, origin: str, destination: str) -> None:
        self.emit(rules.depart(self.state, origin, destination))

    @command
    def arrive(self) -> None:
        self.emit(rules.arrive(self.state))

    @command
    def load(self, receipt: Unloaded) -> None:
        self.emit(rules.load(self.state, receipt))

    @command
    def unload(self) -> Unloaded:
        receipt = rules.unload(self.state)
        self.emit(receipt)
        return receipt

    @query
    def status(self) -> ShipState:
        return self.state


async def stream_of(system: ActorSystem, ship: str) -> list[ShipEvent]:
    """Returns the ship's events so far."""
    last = (await system.get(Ship, ship).status()).clock
    events: list[ShipEvent] = []
    # The stream waits for new events when it reaches the end, so stop at the ship's current clock.
    stream = system.events(Ship, ship)
    async with aclosing(stream):
        while (events[-1].clock if events else 0) < last:
            event = (await anext(stream)).event
            assert not isinstance(event, Deleted)  # no command deletes a ship
            events.append(event)
    return events
