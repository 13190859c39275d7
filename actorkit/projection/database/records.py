"""Reads and writes the record of a version, which is a row of ``STATE``."""

import secrets
import time
from typing import Any, Final

import msgspec
import sqlalchemy as sa

from actorkit.projection.database.earlier_releases import convert, digest_of_events, shared_events
from actorkit.projection.database.kept import STATE
from actorkit.projection.database.versions import Phase, Version

_IN_COLUMNS: Final = ("name", "version", "tables", "shown", "problem", "ordered", "json_columns")
"""The fields that have a column of their name. ``journal``, ``phase`` and ``stopped`` are stored outside too."""
_READ: Final = sa.select(STATE).order_by(STATE.c.name, STATE.c.version)
_READ_NAMED: Final = _READ.where(STATE.c.name == sa.bindparam("name"))
_THIS: Final = sa.update(STATE).where(STATE.c.name == sa.bindparam("this"), STATE.c.version == sa.bindparam("number"))
_LOCK: Final = _THIS.values(state=STATE.c.state).returning(STATE)


def version_of(row: sa.Row[*tuple[Any, ...]]) -> Version:
    fields: dict[str, Any] = row.record or {"declared": row.version, "origin": row.version, "lists_skipped": False}
    journal, _, stopped = row.journal.removeprefix("2:").partition("!")
    fields = fields | {name: getattr(row, name) for name in _IN_COLUMNS}
    fields |= {"journal": journal, "stopped": stopped, "phase": Phase.STOPPED if stopped else row.state}
    version = msgspec.convert(fields, Version, str_keys=True)
    digest = digest_of_events(row.events)
    if version.converted != digest:
        convert(version, row.events)
        version.converted = digest
    return version


def read_versions(db: sa.Connection, name: str | None = None) -> list[Version]:
    """Returns the versions of one projection, or of all, by name and number."""
    if name is None:
        return [*map(version_of, db.execute(_READ))]
    return [*map(version_of, db.execute(_READ_NAMED, {"name": name}))]


def read_unmigrated(db: sa.Connection) -> list[Version]:
    """Like ``read_versions``, for a reader that must not upgrade the bookkeeping."""
    inspector = sa.inspect(db)
    if not inspector.has_table(STATE.name):
        return []
    stored = {column["name"] for column in inspector.get_columns(STATE.name)}
    if STATE.c.record.name in stored:
        return read_versions(db)
    columns = [column for column in STATE.columns if column is not STATE.c.record]
    return [*map(version_of, db.execute(_READ.with_only_columns(*columns, sa.null().label("record"))))]


def lock_version(db: sa.Connection, name: str, number: int) -> Version | None:
    """Keeps others from changing a record until the transaction ends, and returns it."""
    row = db.execute(_LOCK, {"this": name, "number": number}).first()
    if row is None:
        return None
    return version_of(row)


def save_version(db: sa.Connection, version: Version) -> None:
    """Stores a record that this transaction has locked."""
    this = {"this": version.name, "number": version.version}
    row = db.execute(_LOCK, this).one()
    values = _columns_of(version, shared_events(version, row.events))
    # A later release may have added fields.
    values["record"] = (row.record or {}) | values["record"]
    db.execute(_THIS, this | values)


def add_version(db: sa.Connection, version: Version) -> None:
    version.database = secrets.token_hex(4)
    version.created_s = time.time()
    db.execute(sa.insert(STATE), _columns_of(version, []))


def _columns_of(version: Version, events: list[str]) -> dict[str, Any]:
    record = msgspec.to_builtins(version, str_keys=True, order="deterministic")
    record["converted"] = digest_of_events(events)
    values = {name: record.pop(name) for name in (*_IN_COLUMNS, "journal")}
    values["state"] = record.pop("phase")
    reason = record.pop("stopped")
    if reason:
        # Release 0.11.0 must stop too, and looks for the reason here.
        values["journal"] += f"!{reason}"
        values["state"] = Phase.FILLING.value
    return values | {"events": events, "record": record}
