"""Returns the space of deleted rows in PostgreSQL to the file system."""

from __future__ import annotations

from functools import partial
from typing import Final

from actorkit._postgres.driver import Connection
from actorkit.journal.postgres.connections import Connections
from actorkit.journal.postgres.migrations import TABLES

__all__ = ["compact"]

_TABLES: Final = """
    SELECT oid::regclass::text, (
        SELECT quote_ident(index.relname) FROM pg_index JOIN pg_class AS index ON index.oid = indexrelid
        WHERE indrelid = own.oid AND indisunique AND indisvalid AND indpred IS NULL
        ORDER BY indisprimary DESC LIMIT 1)
    FROM pg_class AS own WHERE relkind = 'r' AND relname = ANY($1::text[])
        AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = 'meta'::regclass)
    ORDER BY pg_total_relation_size(oid)"""
_SMALL: Final = frozenset({"meta", "secret", "shard", "lease", "member", "archive"})
"""The tables that are not compacted. They have a fixed size, and locking them would hold up heartbeats."""


async def compact(connections: Connections) -> None:
    """Rewrite the journal's tables, the smallest first. Other tables in its schema are left alone.

    Each table has a transaction of its own, so that holding one lock and waiting for another cannot deadlock.
    """
    for table, index in await connections.read(_TABLES, sorted(set(TABLES) - _SMALL)):
        await connections.transaction(partial(_rewrite, table, index), is_long=True)


async def _rewrite(table: str, index: str, connection: Connection) -> None:
    # Unlike VACUUM FULL, which does the same, CLUSTER can run in a transaction.
    await connection.execute(f"CLUSTER {table} USING {index}; ALTER TABLE {table} SET WITHOUT CLUSTER")
