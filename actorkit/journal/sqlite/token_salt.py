"""The salt of the operator's token in SQLite, which is a row of ``meta``."""

from __future__ import annotations

from typing import Final

from actorkit.journal.sqlite.database import SqliteDatabase

_READ: Final = "SELECT coalesce(max(value), 0) FROM meta WHERE name = 'token_salt'"
_WRITE: Final = "INSERT INTO meta VALUES ('token_salt', ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value"


class SqliteTokenSalt:
    """The ``TokenSalt`` of a SQLite journal."""

    def __init__(self, database: SqliteDatabase) -> None:
        self._database = database
        self.last_read: int | None = None

    async def read_salt(self) -> int:
        salt: int = (await self._database.read(_READ, ()))[0][0]
        self.last_read = salt
        return salt

    async def write_salt(self, salt: int) -> None:
        await self._database.write(lambda db: db.execute(_WRITE, (salt,)).rowcount)
