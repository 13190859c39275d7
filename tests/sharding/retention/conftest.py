import sqlite3
from contextlib import closing

import asyncpg
import pytest

from actorkit.journal.memory import MemoryJournal
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.sqlite import SqliteJournal


@pytest.fixture(params=["memory", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def journal(request, tmp_path):
    """A store that is not open. It can be opened again after it was closed."""
    if request.param == "postgresql":
        server = request.getfixturevalue("postgres")
        return PostgresJournal(server.url, schema=server.new_schema())
    return MemoryJournal() if request.param == "memory" else SqliteJournal(tmp_path / "journal.db")


class Database:
    def __init__(self, engine, url, place):
        self.engine, self.url, self.place = engine, url, place

    async def rows(self):
        """The number of rows in each table."""
        if self.engine == "SQLite":
            with closing(sqlite3.connect(self.place)) as db:
                names = db.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite_%'")
                return {name: db.execute(f"SELECT count(*) FROM {name}").fetchone()[0] for (name,) in names.fetchall()}
        url, schema = self.place
        db = await asyncpg.connect(url)
        try:
            names = await db.fetch("SELECT tablename FROM pg_tables WHERE schemaname = $1", schema)
            return {name: await db.fetchval(f'SELECT count(*) FROM "{schema}".{name}') for (name,) in names}
        finally:
            await db.close()


@pytest.fixture(params=["SQLite", pytest.param("PostgreSQL", marks=pytest.mark.slow)])
def database(request, tmp_path):
    if request.param == "SQLite":
        return Database("SQLite", f"sqlite:///{tmp_path}/journal.db", tmp_path / "journal.db")
    server = request.getfixturevalue("postgres")
    schema = server.new_schema()
    return Database("PostgreSQL", f"{server.url}&schema={schema}", (server.url, schema))
