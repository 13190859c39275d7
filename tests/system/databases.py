"""The real databases of a deployment, and what an operator does to them with other tools than actorkit."""

import asyncio
import json
import os
import sqlite3
import subprocess
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import asynccontextmanager, closing
from contextvars import copy_context
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import asyncpg
import pytest
from click.testing import CliRunner

from actorkit import logs
from actorkit.cli.main import main
from tests.replication.pair import sql
from tests.support.partitions import create_journal
from tests.support.postgres import PostgresServer
from tests.support.waiting import until

_FIXED_SIZE = "member", "lease"
"""These tables have a row for each running node and each shard."""


class Output(NamedTuple):
    status: int
    stdout: str
    text: str
    """Stdout and stderr."""

    def json(self) -> Any:
        return json.loads(self.stdout)


async def _in_thread(function: Callable[[], Any]) -> Any:
    """Unlike `asyncio.to_thread`, this uses a daemon thread. A call that hangs then lets the process exit."""
    future: Future[Any] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)

    threading.Thread(target=copy_context().run, args=[run], daemon=True).start()
    return await asyncio.wrap_future(future)


async def cli(*words: object, may_fail: bool = False) -> Output:
    """Runs the command line in a thread, which takes a fiftieth of the time of a new process."""
    arguments = [str(word) for word in words]
    runner = CliRunner(env={"PGCONNECT_TIMEOUT": "30"})  # A busy machine can exceed the default of 3 s.
    result = await _in_thread(lambda: runner.invoke(main, arguments, catch_exceptions=False))
    logs.configure(level="WARNING")  # the command has sent the log to its own stream
    assert may_fail or result.exit_code == 0, f"actorkit {' '.join(arguments)}: {result.output}"
    return Output(result.exit_code, result.stdout, result.output)


class Sqlite:
    def __init__(self, file: Path) -> None:
        self.file = file
        self.url = f"sqlite:///{file}"
        self.engine_url = f"sqlite+aiosqlite:///{file}?timeout=60"

    async def rows(self) -> dict[str, list[tuple[Any, ...]]]:
        """Returns the rows of every table."""
        with closing(sqlite3.connect(f"file:{self.file}?mode=ro", uri=True, timeout=60)) as db:
            db.execute("BEGIN")
            names = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
            return {name: db.execute(f'SELECT * FROM "{name}"').fetchall() for (name,) in names}

    async def wasted_bytes(self) -> dict[str, int]:
        """Returns the space that holds no rows."""
        with closing(sqlite3.connect(f"file:{self.file}?mode=ro", uri=True, timeout=60)) as db:
            (size,) = db.execute("SELECT freelist_count * page_size FROM pragma_freelist_count, pragma_page_size")
            return {"free pages": size[0]} if size[0] else {}

    async def back_up(self, file: Path) -> None:
        await cli("journal", "backup", self.url, file)

    async def restore(self, file: Path) -> dict[str, str]:
        """Returns, for the URL of each restored database, that of its replaced content."""
        output = await cli("journal", "restore", self.url, file)
        return {self.url: "sqlite:///" + output.stdout.partition("is kept as ")[2].removesuffix(".\n")}


class Postgres:
    """A journal in a schema of its own or, without a schema, a whole database for projections."""

    def __init__(self, server: PostgresServer, database: str = "postgres", *, whole_database: bool = False) -> None:
        self._server = server
        self._database, self._schema = database, server.new_schema()
        if whole_database:
            self._database, self._schema = self._schema, "public"
            server.make_database(self._database)
        self._plain_url = f"postgresql:///{self._database}?host={server.directory}&user=postgres"
        self.engine_url = self._plain_url.replace("postgresql:", "postgresql+asyncpg:")
        self.url = self._plain_url if whole_database else f"{self._plain_url}&schema={self._schema}"

    async def _for_each_table(self, query: Callable[[str], str]) -> dict[str, list[tuple[Any, ...]]]:
        db = await asyncpg.connect(self._plain_url)
        try:
            names = await db.fetch("SELECT tablename FROM pg_tables WHERE schemaname = $1", self._schema)
            return {name: [*map(tuple, await db.fetch(query(f'{self._schema}."{name}"')))] for (name,) in names}
        finally:
            await db.close()

    async def rows(self) -> dict[str, list[tuple[Any, ...]]]:
        return await self._for_each_table(lambda table: f"SELECT * FROM {table}")

    async def wasted_bytes(self) -> dict[str, int]:
        """Returns the space of the tables that have no rows."""
        query = "SELECT pg_relation_size('{0}') WHERE NOT EXISTS (SELECT FROM {0})".format
        sizes = await self._for_each_table(query)
        return {name: rows[0][0] for name, rows in sizes.items() if rows and rows[0][0] and name not in _FIXED_SIZE}

    async def back_up(self, file: Path) -> None:
        await self._tool("pg_dump", f"--schema={self._schema}", f"--file={file}")

    async def restore(self, file: Path) -> dict[str, str]:
        replaced = await self.move_aside()
        await self._tool("psql", "-v", "ON_ERROR_STOP=1", "-f", str(file))
        return {self.url: replaced}

    async def post(self, commands: list[tuple[str, str, str, str]]) -> None:
        db = await asyncpg.connect(self._plain_url)
        try:
            columns = f"{self._schema}.inbox(type, id, command, arguments)"
            await db.executemany(f"INSERT INTO {columns} VALUES ($1, $2, $3, $4)", commands)
        finally:
            await db.close()

    async def move_aside(self) -> str:
        """Moves the journal to another schema, and returns the URL of that one."""
        rename = f"ALTER SCHEMA {self._schema} RENAME TO {(replaced := self._server.new_schema())}"
        await self._tool("psql", "-c", rename)
        return f"{self._plain_url}&schema={replaced}"

    async def _tool(self, name: str, *arguments: str) -> None:
        command = [self._server.programs / name, f"--dbname={self._plain_url}", *arguments]
        done = await _in_thread(
            lambda: subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
        )
        assert done.returncode == 0, done.stderr


@cache
def _database_for(server: PostgresServer, partition: int) -> str:
    """All journals on a server share these databases, because each takes megabytes."""
    server.make_database(name := f"system_partition_{partition}")
    return name


class Partitioned:
    """A journal with each partition in another database, so that one can be closed."""

    def __init__(self, server: PostgresServer, partitions: int, shards: int) -> None:
        self._server = server
        self._partitions = [Postgres(server, _database_for(server, number)) for number in range(partitions)]
        self.url = create_journal([each.url for each in self._partitions], shards=shards)
        self.post = self._partitions[0].post

    async def rows(self) -> dict[str, list[tuple[Any, ...]]]:
        tables = defaultdict(list)
        for partition in self._partitions:
            for name, rows in (await partition.rows()).items():
                tables[name] += rows
        # Each node stores a new schema once, with an append, so every partition may have a copy.
        tables["form"] = list({row[:4]: row for row in tables["form"]}.values())
        return tables

    async def wasted_bytes(self) -> dict[str, int]:
        return {name: size for each in self._partitions for name, size in (await each.wasted_bytes()).items()}

    async def back_up(self, directory: Path) -> None:
        await self._with_tools("backup", directory)

    async def restore(self, directory: Path) -> dict[str, str]:
        replaced = {each.url: await each.move_aside() for each in self._partitions}
        await self._with_tools("restore", directory)
        return replaced

    @asynccontextmanager
    async def outage(self, partition: int) -> AsyncIterator[None]:
        database = _database_for(self._server, partition)
        end = f"SELECT count(pg_terminate_backend(pid)) = 0 FROM pg_stat_activity WHERE datname = '{database}'"
        await sql(self._server, f"ALTER DATABASE {database} ALLOW_CONNECTIONS false")
        try:
            await until(lambda: sql(self._server, end))
            yield
        finally:
            await sql(self._server, f"ALTER DATABASE {database} ALLOW_CONNECTIONS true")

    async def _with_tools(self, command: str, directory: Path) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PATH", str(self._server.programs), prepend=os.pathsep)
            await cli("journal", command, self.url, directory)


Database = Sqlite | Postgres | Partitioned
