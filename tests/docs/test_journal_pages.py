"""The pages on PostgreSQL roles, backups and the SQL inbox work as written."""

import asyncio
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from click.testing import CliRunner

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.cli.main import main
from tests.docs.pages import blocks
from tests.support.postgres import PostgresServer
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

SQL_BLOCKS = [*blocks("how-to/postgresql.md", "sql"), *blocks("how-to/commands-from-sql.md", "sql")]
PYTHON_BLOCKS = blocks("how-to/commands-from-sql.md")


class Reserved(Event):
    units: int


class Held(State):
    units: int = 0

    @applies(Reserved)
    def reserved(self, event: Reserved) -> None:
        self.units += event.units


class HeldPool(PersistentActor[Held, Reserved], name="Pool"):
    @command
    def reserve(self, units: int) -> int:
        self.emit(Reserved(units))
        return self.state.units


class Database:
    """A database of its own, since the page names the schema."""

    def __init__(self, server: PostgresServer, name: str) -> None:
        self._server = server
        self.name = name

    def url(self, role: str = "postgres") -> str:
        return self._server.url.replace("/postgres?", f"/{self.name}?").replace("user=postgres", f"user={role}")

    async def execute(self, statements: str, role: str = "postgres") -> None:
        connection: Any = await asyncpg.connect(self.url(role))
        await connection.execute(statements)
        await connection.close()

    def run(self, program: str, *arguments: str, standard_input: str = "") -> str:
        """Runs a program of the server's, and returns what it prints."""
        line = [self._server.programs / program, "-h", self._server.directory, "-U", "postgres", *arguments, self.name]
        return subprocess.run(line, input=standard_input, check=True, capture_output=True, text=True).stdout


@pytest.fixture
async def databases(postgres: PostgresServer) -> AsyncIterator[list[Database]]:
    databases = [Database(postgres, postgres.new_schema()) for _ in range(2)]
    server = Database(postgres, "postgres")
    for database in databases:
        await server.execute(f"CREATE DATABASE {database.name}")
    yield databases
    for database in databases:
        await server.execute(f"DROP DATABASE {database.name} WITH (FORCE)")


@pytest.mark.slow
async def test_each_role_can_do_its_part_and_the_posted_command_is_carried_out(
    databases: list[Database], tmp_path: Path
) -> None:
    grants, _sizes, transaction, _ = SQL_BLOCKS
    database = databases[0]
    await database.execute(f"""
        CREATE ROLE owner LOGIN; CREATE ROLE nodes LOGIN; CREATE ROLE website LOGIN;
        GRANT CREATE ON DATABASE {database.name} TO owner;
        CREATE TABLE orders(id integer, state text); INSERT INTO orders VALUES (17, 'new');
        GRANT SELECT, UPDATE ON orders TO website""")
    made = await asyncio.to_thread(CliRunner().invoke, main, ["journal", "init", database.url("owner")])
    assert made.exit_code == 0, made.output
    await database.execute(grants, "owner")
    script = tmp_path / "pay.py"
    script.write_text(PYTHON_BLOCKS[0])
    async with ActorSystem(database.url("nodes"), entities=[HeldPool]) as system:
        await database.execute(transaction, "website")
        paying = await asyncio.create_subprocess_exec(sys.executable, str(script), database.url("website"))
        assert await paying.wait() == 0
        async with asyncio.timeout(30):
            while await system.get(HeldPool, "gpu-a100").reserve(0) != 6:
                await asyncio.sleep(0.01)
    checked = await asyncio.to_thread(CliRunner().invoke, main, ["journal", "check", database.url("website")])
    assert checked.exit_code == 1


@pytest.mark.slow
@pytest.mark.short_lease  # The dump lists a member whose lease must expire.
async def test_a_dump_of_the_schema_is_a_backup(databases: list[Database]) -> None:
    async with ActorSystem(databases[0].url()) as system:
        await system.get(HeldPool, "a").reserve(3)
        dump = await asyncio.to_thread(databases[0].run, "pg_dump", "--schema=actorkit")
        await system.get(HeldPool, "a").reserve(5)
    await asyncio.to_thread(databases[1].run, "psql", "-v", "ON_ERROR_STOP=1", standard_input=dump)
    async with ActorSystem(databases[1].url()) as system:
        await until(lambda: system.ready is None)
        assert await system.get(HeldPool, "a").reserve(1) == 4


@pytest.mark.short_lease  # The copy lists a member whose lease must expire.
async def test_a_vacuumed_copy_of_the_file_is_a_backup(tmp_path: Path) -> None:
    async with ActorSystem(f"sqlite:///{tmp_path}/pools.db") as system:
        await system.get(HeldPool, "a").reserve(3)
        with sqlite3.connect(tmp_path / "pools.db") as beside:
            beside.execute("VACUUM INTO ?", (str(tmp_path / "backup.db"),))
        beside.close()
        await system.get(HeldPool, "a").reserve(5)
    async with ActorSystem(f"sqlite:///{tmp_path}/backup.db") as system:
        await until(lambda: system.ready is None)
        assert await system.get(HeldPool, "a").reserve(1) == 4
