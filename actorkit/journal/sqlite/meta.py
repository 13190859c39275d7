"""The named numbers of a SQLite journal, which are rows of ``meta``."""

from collections.abc import Mapping
from typing import Final

from actorkit.journal.sqlite.database import SqliteDatabase

_READ: Final = "SELECT substr(name, length(?1) + 1), value FROM meta WHERE instr(name, ?1) = 1"
_WRITE: Final = "INSERT INTO meta VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
_EXPIRE: Final = "DELETE FROM meta WHERE instr(name, ?) = 1 AND value <= ?"


class SqliteMeta:
    """The ``Meta`` of a SQLite journal."""

    def __init__(self, database: SqliteDatabase) -> None:
        self._database = database

    async def read_meta(self, prefix: str) -> dict[str, int]:
        return dict(await self._database.read(_READ, (prefix,)))

    async def write_meta(self, prefix: str, values: Mapping[str, int]) -> None:
        rows = [(prefix + name, value) for name, value in values.items()]
        await self._database.write(lambda db: db.executemany(_WRITE, rows).rowcount)

    async def expire_meta(self, prefix: str, *, until: int) -> None:
        await self._database.write(lambda db: db.execute(_EXPIRE, (prefix, until)).rowcount)
