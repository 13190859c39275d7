"""The notes of removed events in PostgreSQL. See ``actorkit.sharding.retention.removed_events``."""

from collections.abc import Collection, Sequence
from typing import Final

from actorkit.journal.postgres.connections import Connections
from actorkit.journal.postgres.names import stored_name
from actorkit.journal.records import RemovalFact

_READ: Final = "SELECT shard, kind, event, position FROM removal_fact WHERE shard = ANY($1::integer[]) AND type = $2"

# The rows are locked in order, so that two nodes cannot deadlock.
_WRITE: Final = """
    INSERT INTO removal_fact AS stored
    SELECT * FROM unnest($1::integer[], $2::bytea[], $3::bytea[], $4::bytea[], $5::bigint[]) ORDER BY 1, 2, 3, 4
    ON CONFLICT (shard, type, kind, event) DO UPDATE SET position = excluded.position
    WHERE CASE stored.kind
        WHEN 'first' THEN excluded.position < stored.position ELSE excluded.position > stored.position END"""


class PostgresRemovalFacts:
    """The ``RemovalFacts`` of a PostgreSQL journal."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections

    async def read_removal_facts(self, type: str, shards: Collection[int]) -> list[RemovalFact]:
        rows = await self._connections.read(_READ, list(shards), stored_name(type))
        return [RemovalFact(shard, type, kind.decode(), event.decode(), at) for shard, kind, event, at in rows]

    async def write_removal_facts(self, facts: Sequence[RemovalFact]) -> None:
        rows = [(shard, type.encode(), kind.encode(), event.encode(), at) for shard, type, kind, event, at in facts]
        await self._connections.write(_WRITE, *([row[n] for row in rows] for n in range(5)))
