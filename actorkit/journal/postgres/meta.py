"""The named numbers of a PostgreSQL journal, which are rows of ``meta``."""

from collections.abc import Mapping
from typing import Final

from actorkit.journal.postgres.connections import Connections

_READ: Final = "SELECT substr(name, length($1::text) + 1), value FROM meta WHERE starts_with(name, $1)"
_WRITE: Final = """
    INSERT INTO meta SELECT $1::text || name, value FROM unnest($2::text[], $3::bigint[]) AS each(name, value)
    ORDER BY name ON CONFLICT (name) DO UPDATE SET value = excluded.value"""
"""The rows are locked in order, so that two processes cannot deadlock."""
_EXPIRE: Final = "DELETE FROM meta WHERE starts_with(name, $1) AND value <= $2"


class PostgresMeta:
    """The ``Meta`` of a PostgreSQL journal."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    async def read_meta(self, prefix: str) -> dict[str, int]:
        return dict(await self._connections.read(_READ, prefix))

    async def write_meta(self, prefix: str, values: Mapping[str, int]) -> None:
        await self._connections.write(_WRITE, prefix, list(values), list(values.values()))

    async def expire_meta(self, prefix: str, *, until: int) -> None:
        await self._connections.write(_EXPIRE, prefix, until)
