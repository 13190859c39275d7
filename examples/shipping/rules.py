"""A ship's events, state and decisions. They do no I/O, so they also run without an actor system.

Every event carries a Lamport clock, which is larger than the clock of each event that caused it.
"""

import heapq
from collections.abc import Iterator, Mapping, Sequence
from itertools import repeat
from typing import TypeAlias

from actorkit import Event, Rejected, State, applies


class Departed(Event, name="departed"):
    clock: int
    origin: str
    destination: str


class Arrived(Event, name="arrived"):
    clock: int
    port: str


class Loaded(Event, name="loaded"):
    clock: int
    port: str
    cargo: str


class Unloaded(Event, name="unloaded"):
    """Also serves as the receipt with which another ship loads this cargo."""

    clock: int
    port: str
    cargo: str


ShipEvent: TypeAlias = Departed | Arrived | Loaded | Unloaded


class Impossible(Rejected, code="ship-impossible"):
    """The command contradicts the ship's position or cargo."""


class ShipState(State):
    clock: int = 0
    port: str | None = None
    """None at sea, and before the first voyage."""
    bound_for: str | None = None
    cargo: str | None = None

    @applies(Departed)
    def departed(self, event: Departed) -> None:
        self.clock, self.port, self.bound_for = event.clock, None, event.destination

    @applies(Arrived)
    def arrived(self, event: Arrived) -> None:
        self.clock, self.port, self.bound_for = event.clock, event.port, None

    @applies(Loaded)
    def loaded(self, event: Loaded) -> None:
        self.clock, self.cargo = event.clock, event.cargo

    @applies(Unloaded)
    def unloaded(self, event: Unloaded) -> None:
        self.clock, self.cargo = event.clock, None


def depart(ship: ShipState, origin: str, destination: str) -> Departed:
    """The first voyage may start in any port. Each later one starts where the last one ended."""
    if ship.bound_for is not None:
        raise Impossible(f"Cannot depart from {origin}: the ship is still on its way to {ship.bound_for}.")
    if ship.port not in (None, origin):
        raise Impossible(f"Cannot depart from {origin}: the ship is in {ship.port}.")
    return Departed(ship.clock + 1, origin, destination)


def arrive(ship: ShipState) -> Arrived:
    if ship.bound_for is None:
        raise Impossible("Cannot arrive: the ship has not departed.")
    return Arrived(ship.clock + 1, ship.bound_for)


def load(ship: ShipState, receipt: Unloaded) -> Loaded:
    """Loading depends on another ship's event, so the clock moves past that event's clock too."""
    if ship.port != receipt.port:
        raise Impossible(f"Cannot load {receipt.cargo}: the ship is not in {receipt.port}.")
    if ship.cargo is not None:
        raise Impossible(f"Cannot load {receipt.cargo}: the ship already carries {ship.cargo}.")
    return Loaded(max(ship.clock, receipt.clock) + 1, receipt.port, receipt.cargo)


def unload(ship: ShipState) -> Unloaded:
    if ship.cargo is None:
        raise Impossible("Cannot unload: the ship is empty.")
    if ship.port is None:
        raise Impossible(f"Cannot unload {ship.cargo}: the ship is at sea.")
    return Unloaded(ship.clock + 1, ship.port, ship.cargo)


def apply(ship: ShipState, event: ShipEvent) -> None:
    """Applies one event, as actorkit does for an entity."""
    match event:
        case Departed():
            ship.departed(event)
        case Arrived():
            ship.arrived(event)
        case Loaded():
            ship.loaded(event)
        case Unloaded():
            ship.unloaded(event)


def merge(streams: Mapping[str, Sequence[ShipEvent]]) -> Iterator[tuple[str, ShipEvent]]:
    """Yields the events of all ships, each after its causes. The ship's name breaks ties between equal clocks."""
    named = [zip(repeat(ship), events) for ship, events in streams.items()]
    return heapq.merge(*named, key=lambda each: (each[1].clock, each[0]))
