"""Keeps the handlers of a version that readers do not see away from the other versions.

The plain name of a table is a view of the shown version, and PostgreSQL lets a handler write through it. So for the
length of a batch, a temporary view of the handler's own table hides that view. A write that still reaches another
version, as by a qualified name, fails.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Final

import sqlalchemy as sa

from actorkit.errors import ConfigurationError
from actorkit.projection.kept import STATE
from actorkit.projection.names import quoted, versioned_name

_REMEDY: Final = "belongs to another version of the projection. Name tables through self, as in {self.customers}."
_OIDS: Final = sa.text("SELECT CAST(to_regclass(quote_ident(name)) AS oid) FROM unnest(CAST(:names AS text[])) name")
_TOUCHED: Final = sa.text("""
    SELECT relname FROM pg_locks JOIN pg_class ON pg_class.oid = relation
    WHERE pid = pg_backend_pid() AND relation = ANY(:oids) AND (mode <> 'AccessShareLock' OR relkind = 'v')""")
_MAY_HIDE: Final = sa.text("SELECT has_database_privilege(current_database(), 'TEMP')")


class Isolation:
    """The temporary objects of one batch. A rollback removes them; before a commit, call ``end``."""

    def __init__(self, db: sa.Connection, name: str, version: int, tables: Mapping[str, sa.Table]) -> None:
        dialect = db.dialect.name
        others = db.execute(sa.select(STATE).where(STATE.c.name == name, STATE.c.version != version)).all()
        guarded = [versioned_name(dialect, table, row.version) for row in others for table in row.tables]
        self._oids: list[int] = []
        self._drops: list[str] = []
        if dialect == "postgresql":
            views = [view for row in others if row.shown for view in row.tables]
            self._oids += db.scalars(_OIDS, {"names": [*guarded, *views]})
            if not db.scalar(_MAY_HIDE):
                return
        else:
            existing = [table for table in guarded if sa.inspect(db).has_table(table)]
            for table, write in product(existing, ("INSERT", "UPDATE", "DELETE")):
                message = f"{table} {_REMEDY}".replace("'", "''")
                body = f"BEFORE {write} ON main.{quoted(table)} BEGIN SELECT RAISE(ABORT, '{message}'); END"
                self._create(db, "TRIGGER", f"actorkit_{write}_{table}", body)
        for view, own in tables.items():
            self._create(db, "VIEW", view, f"AS SELECT * FROM {quoted(own.name)}")  # noqa: S608 - quoted

    def _create(self, db: sa.Connection, kind: str, name: str, body: str) -> None:
        db.exec_driver_sql(f"CREATE TEMP {kind} {quoted(name)} {body}")
        schema = "pg_temp" if db.dialect.name == "postgresql" else "temp"
        self._drops.append(f"DROP {kind} {schema}.{quoted(name)}")

    def check(self, db: sa.Connection) -> None:
        """Raises ``ConfigurationError`` if the transaction's locks show that it has used another version."""
        touched = db.scalar(_TOUCHED, {"oids": self._oids}) if self._oids else None
        if touched is not None:
            raise ConfigurationError(f"{touched} {_REMEDY}")

    def end(self, db: sa.Connection) -> None:
        for statement in self._drops:
            db.exec_driver_sql(statement)
