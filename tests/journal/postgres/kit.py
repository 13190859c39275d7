"""Opens journals on PostgreSQL, and connections beside them."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import asyncpg

from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.settings import PostgresSettings
from tests.support.postgres import PostgresServer
from tests.support.tuning import tuned
from tests.support.waiting import until

QUICK = tuned(PostgresSettings, answer_timeout_s=5.0, lock_timeout_s=1.5)


@asynccontextmanager
async def opened(server: PostgresServer, schema: str, settings: PostgresSettings = QUICK) -> AsyncIterator[Any]:
    journal = PostgresJournal(server.url, schema=schema, settings=settings)
    try:
        await journal.open(4)
        yield journal
    finally:
        await journal.close()


@asynccontextmanager
async def asking(server: PostgresServer, schema: str) -> AsyncIterator[Any]:
    """A connection beside those of the journal."""
    connection = await asyncpg.connect(server.url, server_settings={"search_path": schema})
    try:
        yield connection
    finally:
        await connection.close()


async def until_waiting(connection: Any, event: str) -> int:
    """Returns the server's process that waits for this, once there is one."""
    waiting = "SELECT pid FROM pg_stat_activity WHERE $1 IN (wait_event_type, wait_event)"

    async def find():
        # Inside a transaction, the view would never show a process that has connected since the first look.
        await connection.execute("SELECT pg_stat_clear_snapshot()")
        return await connection.fetchval(waiting, event)

    return await until(find, f"a process waits for {event}")


@asynccontextmanager
async def journal_at(url, schema):
    journal = PostgresJournal(url, schema=schema)
    try:
        await journal.open(4)
        yield journal
    finally:
        await journal.close()
