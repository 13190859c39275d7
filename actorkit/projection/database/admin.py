"""The changes to a projection that touch its tables: rebuilding a version and dropping one."""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa

from actorkit.errors import ConfigurationError
from actorkit.projection.database import postgres_names
from actorkit.projection.database.kept import (
    CODE,
    CURSOR,
    DROPPED_SINK,
    LETTER,
    LISTS_SKIPPED,
    SKIPPED,
    STATE,
    WAITING,
    upsert,
)
from actorkit.projection.database.names import folded, quoted, versioned_name
from actorkit.projection.database.views import drop_views, owners, show

_CASCADES: Final = sa.text("""
    SELECT conname, CAST(CAST(conrelid AS regclass) AS text) FROM pg_constraint
    WHERE confrelid = to_regclass(:table) AND confdeltype IN ('c', 'd', 'n')""")


def rebuild(db: sa.Connection, name: str, version: int) -> None:
    """Empties a version's tables and resets its cursors, which also clears a stop. Needs ``kept.exclusive``."""
    state = locked(db, name, version)
    tables = _tables(db, state)
    for table, other in tables.items():
        if other:
            raise ConfigurationError(
                f"Table {table} also holds the rows of projection {other}, so {name} was not rebuilt. Drop one of the "
                "two with `actorkit projection drop --force`, and give its table another name."
            )
        if not sa.inspect(db).has_table(table):
            continue  # It was dropped. The next start creates it.
        if db.dialect.name == "postgresql":
            for key, referrer in db.execute(_CASCADES, {"table": quoted(table)}):
                if referrer.strip('"') not in tables:
                    raise ConfigurationError(
                        f"Emptying {table} would delete or change rows of {referrer}, so {name} was not rebuilt. Drop "
                        f"the foreign key {key} first."
                    )
        db.exec_driver_sql(f"DELETE FROM {quoted(table)}")  # noqa: S608 - quoted
    db.execute(sa.delete(CURSOR).where(*rows_of(CURSOR, state)))
    db.execute(sa.delete(LETTER).where(*rows_of(LETTER, state), LETTER.c.state.in_(WAITING)))
    db.execute(sa.update(LETTER).where(*rows_of(LETTER, state)).values(state="dropped before"))
    journal = ""
    events = sorted({*_without_history(state), LISTS_SKIPPED})
    update = sa.update(STATE).where(*rows_of(STATE, state))
    db.execute(update.values(state="filling", journal=journal, problem="", events=events))


def accept(db: sa.Connection, name: str, version: int) -> None:
    """Forgets the earlier handlers of a version, and what they have skipped of the events that are handled now."""
    state = locked(db, name, version)
    handled = tuple(f"{SKIPPED}{each}." for each in state.events)
    unhandled = [each for each in state.events if each.startswith(SKIPPED) and not f"{each}.".startswith(handled)]
    db.execute(sa.update(STATE).where(*rows_of(STATE, state)).values(events=[*_without_history(state), *unhandled]))


def _without_history(state: sa.Row[Any]) -> list[str]:
    return [each for each in state.events if not each.startswith((SKIPPED, CODE))]


def drop(db: sa.Connection, name: str, version: int, *, force: bool) -> list[str]:
    """Deletes a version. Returns the projections that shared a table with it. Needs ``kept.exclusive``."""
    state = locked(db, name, version)
    if state.shown:
        complete = sa.select(sa.func.max(STATE.c.version)).where(STATE.c.name == name, STATE.c.state == "complete")
        other = db.scalar(complete.where(STATE.c.version != version))
        if other is not None:
            show(db, name, other)
        elif force:
            drop_views(db, name, state.tables)
        else:
            raise ConfigurationError(
                f"Readers see {name} {version} as {name}, and no other version is complete. Add --force to drop it "
                "anyway."
            )
    tables = _tables(db, state)
    for table, sharer in tables.items():
        if not sharer:
            db.exec_driver_sql(f"DROP TABLE IF EXISTS {quoted(table)}")
    if db.dialect.name == "postgresql":
        postgres_names.drop(db, name, version)
    for each in (CURSOR, LETTER, STATE):
        db.execute(sa.delete(each).where(*rows_of(each, state)))
    if not state.tables:
        DROPPED_SINK.create(db, checkfirst=True)
        db.execute(upsert(db.dialect.name, DROPPED_SINK), {"name": name})
    return sorted(set(tables.values()) - {""})


def locked(db: sa.Connection, name: str, version: int) -> sa.Row[Any]:
    """Waits for the running batches, holds off new ones, and returns the version's state row."""
    if db.dialect.name == "postgresql":
        db.exec_driver_sql(f"LOCK TABLE {CURSOR.name} IN EXCLUSIVE MODE")
    return db.execute(sa.select(STATE).where(STATE.c.name == name, STATE.c.version == version)).one()


def rows_of(table: sa.Table, state: sa.Row[Any]) -> tuple[sa.ColumnElement[bool], ...]:
    """The conditions for a version's rows in a bookkeeping table."""
    return table.c.name == state.name, table.c.version == state.version


def _tables(db: sa.Connection, state: sa.Row[Any]) -> dict[str, str]:
    """Returns a version's tables, each with the projection that release 0.1.1 let it share the table with."""
    dialect, others = db.dialect.name, owners(db, besides=state.name)
    names = [versioned_name(dialect, table, state.version) for table in state.tables]
    return {name: others.get(folded(dialect, name), ("", 0))[0] for name in names}
