"""A PostgreSQL primary with one streaming standby, for tests and benchmarks."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import asyncpg

from tests.support.postgres import PostgresServer
from tests.support.waiting import until


async def sql(server: PostgresServer, *statements: str):
    """Runs statements as superuser without waiting for a standby, and returns the value of the last."""
    connection = await asyncpg.connect(server.url, server_settings={"synchronous_commit": "local"})
    try:
        return [await connection.fetchval(statement) for statement in statements][-1]
    finally:
        await connection.close()


class Pair:
    def __init__(self, primary: PostgresServer, standby: PostgresServer) -> None:
        self.primary = primary
        self.standby = standby

    async def name_standbys(self, names: str) -> None:
        """Sets ``synchronous_standby_names``. The standby is called ``standby``."""
        await sql(self.primary, f"ALTER SYSTEM SET synchronous_standby_names = '{names}'", "SELECT pg_reload_conf()")
        await until(lambda: sql(self.primary, f"SELECT current_setting('synchronous_standby_names') = '{names}'"))

    async def synchronous(self) -> None:
        await self.name_standbys("standby")
        await until(lambda: sql(self.primary, "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'"))

    async def replayed(self) -> None:
        """Waits until the standby shows everything that is committed now."""
        position = await sql(self.primary, "SELECT pg_current_wal_flush_lsn()::text")
        await until(lambda: sql(self.standby, f"SELECT pg_last_wal_replay_lsn() >= '{position}'"))


@contextmanager
def running_pair() -> Iterator[Pair]:
    """The standby is asynchronous at first."""
    with ExitStack() as stack:
        first, second = (
            Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="actorkit-pair-", ignore_cleanup_errors=True)))
            for _ in range(2)
        )
        primary = PostgresServer(first)
        standby = PostgresServer(second, copy_of=primary)
        standby.options["primary_conninfo"] = f"host={first} user=postgres application_name=standby"
        standby.options["wal_retrieve_retry_interval"] = "100ms"
        for server in (primary, standby):
            server.options["wal_keep_size"] = "1GB"
            stack.callback(server.stop)
            server.start()
        yield Pair(primary, standby)
