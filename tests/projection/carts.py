"""An entity whose lines are child rows of a table."""

from dataclasses import dataclass
from typing import get_args

import msgspec

from actorkit import Event, PersistentActor, State, applies, command, field
from actorkit.projection import Cause, Table, child_key, key, on

BROKEN = set()
"""The products for which a handler fails."""


@dataclass
class Line:
    sku: str
    units: int


class Added(Event, name="children.added"):
    sku: str | int | None
    units: int


class Removed(Event, name="children.removed"):
    sku: str


class Filled(Event, name="children.filled"):
    lines: list[Line]
    tags: list[str] = field(default_factory=list)


class Replaced(Event, name="children.replaced"):
    lines: list[Line]


class Reduced(Event, name="children.reduced"):
    units: int


class Cleared(Event, name="children.cleared"):
    pass


Change = Added | Removed | Filled | Replaced | Reduced | Cleared


class Nothing(State):
    @applies(Added)
    def added(self, event: Added) -> None: ...

    @applies(Removed)
    def removed(self, event: Removed) -> None: ...

    @applies(Filled)
    def filled(self, event: Filled) -> None: ...

    @applies(Replaced)
    def replaced(self, event: Replaced) -> None: ...

    @applies(Reduced)
    def reduced(self, event: Reduced) -> None: ...

    @applies(Cleared)
    def cleared(self, event: Cleared) -> None: ...


class Cart(PersistentActor[Nothing, Change], name="children.cart"):
    @command
    def change(self, events: list[tuple[int, bytes]]) -> None:
        for kind, payload in events:
            self.emit(msgspec.json.decode(payload, type=get_args(Change)[kind]))

    @command
    def close(self) -> None:
        self.delete()


async def change(system, id, *events):
    """Has a cart emit these events in one command."""
    encoded = [(get_args(Change).index(type(event)), msgspec.json.encode(event)) for event in events]
    await system.get(Cart, id).change(encoded)


class Lines(Table, indexes=["sku"]):
    sku: str = child_key()
    cart: str = key()
    units: int = 0
    tags: list[str] = field(default_factory=list)

    @on(Added, child=lambda event: event.sku)
    def added(self, event: Added) -> None:
        self.units += event.units
        self.tags.append("added")

    @on(Removed, child=lambda event: event.sku)
    def removed(self, event: Removed) -> None:
        self.delete()

    @on(Filled, each=lambda event: event.lines, child=lambda line: line.sku)
    def filled(self, event: Filled, line: Line, cause: Cause) -> None:
        assert cause.entity == self.cart
        if line.sku in BROKEN:
            raise ValueError(f"{line.sku} is broken")
        self.units += line.units
        self.tags = event.tags

    @on(Replaced, each=lambda event: event.lines, child=lambda line: line.sku, replace=True)
    def replaced(self, event: Replaced, line: Line) -> None:
        self.units += line.units

    @on(Reduced, all_children=True)
    def reduced(self, event: Reduced) -> None:
        if self.sku in BROKEN:
            raise ValueError(f"{self.sku} is broken")
        self.units -= event.units
        if self.units <= 0:
            self.delete()

    @on(Cleared, all_children=True)
    def cleared(self, event: Cleared) -> None:
        self.delete()
