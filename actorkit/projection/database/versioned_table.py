"""A SQLAlchemy table whose name follows a projection from version to version."""

from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final, Self, cast

import sqlalchemy as sa


@dataclass(eq=False)
class Place:
    """The table that queries read. The ORM copies a table's attributes, so all copies share this object."""

    name: str


HANDLING: Final = ContextVar[Mapping[Place, str]]("actorkit.projection.handling", default=frozendict())
"""The tables of the version whose handlers are running. A rebuild runs two versions with the same objects."""


class VersionedTable(sa.Table):
    inherit_cache = True
    place: Place

    @classmethod
    def of(cls, table: sa.Table) -> Self:
        """Converts a table in place, because SQLAlchemy copies tables only into its own class."""
        place = Place(table.name)
        table.__class__ = cls
        converted = cast("Self", table)
        converted.place = place
        return converted

    @property
    def name(self) -> str:  # type: ignore[override]
        return HANDLING.get().get(self.place, self.place.name)

    @property
    def fullname(self) -> str:  # type: ignore[override]
        return self.key

    @property
    def description(self) -> str:  # type: ignore[override]
        """The text of ``str(table)``, which SQLAlchemy would remember."""
        return self.name

    def _gen_cache_key(self, anon_map: Any, bindparams: Any) -> Any:
        return *super()._gen_cache_key(anon_map, bindparams), self.name
