"""The notes of removed events in SQLite. See ``actorkit.sharding.retention.removed_events``."""

import json
from collections.abc import Collection, Sequence
from itertools import starmap
from typing import Final

from actorkit.journal.records import RemovalFact
from actorkit.journal.sqlite.database import SqliteDatabase

_READ: Final = "SELECT * FROM removal_fact WHERE shard IN (SELECT value FROM json_each(?)) AND type = ?"

# One statement stores all facts, because each statement waits for the GIL while it keeps the appends waiting.
_WRITE: Final = """
    INSERT INTO removal_fact
    SELECT json_extract(value, '$[0]'), json_extract(value, '$[1]'), json_extract(value, '$[2]'),
        json_extract(value, '$[3]'), json_extract(value, '$[4]')
    FROM json_each(?) WHERE true
    ON CONFLICT (shard, type, kind, event) DO UPDATE SET position = excluded.position
    WHERE iif(kind = 'first', excluded.position < position, excluded.position > position)"""


class SqliteRemovalFacts:
    """The ``RemovalFacts`` of a SQLite store."""

    def __init__(self, database: SqliteDatabase) -> None:
        self._database = database

    async def read_removal_facts(self, type: str, shards: Collection[int]) -> list[RemovalFact]:
        rows = await self._database.read(_READ, (json.dumps(list(shards)), type))
        return list(starmap(RemovalFact, rows))

    async def write_removal_facts(self, facts: Sequence[RemovalFact]) -> None:
        given = json.dumps(list(facts))
        await self._database.write(lambda db: db.execute(_WRITE, (given,)).rowcount, pages=lambda: len(facts))
