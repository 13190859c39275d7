"""Opens the database that holds the tables of projections."""

from __future__ import annotations

from typing import Any, Final

from sqlalchemy import event
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

from actorkit._postgres.dsn import PasswordSource, postgres_body
from actorkit._util.redaction import redact
from actorkit.errors import ConfigurationError
from actorkit.journal.settings import PostgresSettings
from actorkit.projection.isolation import add_authorizer

_LOCKED_MAX_S: Final = 30.0
"""The longest time that SQLite waits for other writers."""


def engine_of(url: str, *, password: PasswordSource | None = None) -> AsyncEngine:
    """Makes an engine from a URL like a journal's. Raises ``ConfigurationError`` for an unsupported database."""
    if postgres_body(url) is not None:
        from actorkit._postgres.engine import create_engine

        return create_engine(url, settings=PostgresSettings(), password=password)
    scheme, separator, rest = url.partition("://")
    if not separator or scheme != "sqlite":
        raise ConfigurationError(
            f"{redact(url)!r} is not a database URL for projections. Use sqlite:///file.db or postgresql://host/db."
        )
    engine = create_async_engine(f"sqlite+aiosqlite://{rest}", connect_args={"timeout": _LOCKED_MAX_S})
    event.listen(engine.sync_engine, "do_connect", add_authorizer)
    event.listen(engine.sync_engine, "connect", _set_up_sqlite)
    return engine


def _set_up_sqlite(connection: Any, _: object) -> None:
    """Readers hold up nobody. What a loss of power takes is taken together, rows and cursors: it is made anew."""
    cursor = connection.cursor()
    cursor.execute("PRAGMA journal_mode = WAL")
    cursor.execute("PRAGMA synchronous = NORMAL")
    cursor.close()
