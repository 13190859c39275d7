"""The salt of the operator's token in PostgreSQL, which is a row of ``meta``."""

from __future__ import annotations

from typing import Final

from actorkit.journal.postgres.connections import Connections

_READ: Final = "SELECT coalesce(max(value), 0) FROM meta WHERE name = 'token_salt'"
_WRITE: Final = "INSERT INTO meta VALUES ('token_salt', $1) ON CONFLICT (name) DO UPDATE SET value = excluded.value"


class PostgresTokenSalt:
    """The ``TokenSalt`` of a PostgreSQL journal."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self.last_read: int | None = None

    async def read_salt(self) -> int:
        salt: int = (await self._connections.read(_READ))[0][0]
        self.last_read = salt
        return salt

    async def write_salt(self, salt: int) -> None:
        await self._connections.write(_WRITE, salt)
