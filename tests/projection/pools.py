"""An entity for pools, and two versions of its table."""

from datetime import datetime
from decimal import Decimal
from typing import Any

import sqlalchemy as sa

from actorkit import Event, PersistentActor, State, applies, command, field
from actorkit.projection import Cause, Projections, Table, key, on


class Reserved(Event, name="projected.reserved"):
    units: int


class Renamed(Event, name="projected.renamed"):
    name: str


class Units(State):
    held: int = 0
    name: str = ""

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.held += event.units

    @applies(Renamed)
    def renamed(self, event: Renamed) -> None:
        self.name = event.name


class Pool(PersistentActor[Units, Reserved | Renamed], name="projected.pool"):
    @command
    def reserve(self, units: int) -> None:
        self.emit(Reserved(units))

    @command
    def rename(self, name: str) -> None:
        self.emit(Renamed(name))


class Occupancy(Table):
    pool: str = key()
    held: int = 0
    name: str | None = None
    changed: datetime | None = None
    price: Decimal = Decimal(0)
    sizes: list[int] = field(default_factory=list[int])

    @on(Reserved)
    def reserved(self, event: Reserved, cause: Cause) -> None:
        self.sizes.append(event.units)
        if event.units == 13:
            raise ValueError("thirteen is no number")
        self.held += event.units
        self.changed = cause.time
        self.price += Decimal("0.1")

    @on(Renamed)
    def renamed(self, event: Renamed) -> None:
        self.name = event.name


class Wider(Table, name="occupancy", version=2):
    pool: str = key()
    doubled: int = 0

    @on(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.doubled += 2 * event.units


async def rows(projections: Projections, table: str = "occupancy") -> list[dict[str, Any]]:
    async with projections.engine.connect() as db:
        return [dict(row) for row in (await db.execute(sa.text(f'SELECT * FROM "{table}" ORDER BY pool'))).mappings()]
