"""The tables of a journal in SQLite, how the file is created, and how it is recognised.

``record`` is filled in the order of commits, so that its rows are always appended; two unique indexes give the shards'
logs and the streams. Measured (``bench/journal_shapes.py``) against a table clustered by shard and position and one
clustered by stream and sequence: over 1,000 streams it took 1.3 and 2 times as many rows a second, over one stream
0.95 and 0.97 times. Keys cost two more index entries, but only for records that have one. Every commit writes the pages
of ``shard`` that it changes, so its rows are few bytes, and what changes seldom is in ``lease``.

``owed`` holds messages and reminders (``lane`` tells which), and is filled at the end, too: only narrow indexes are
written all over the place. When a lane is due stands in the row of its first message: with a table of their own, lanes
made a message cost half as much again. The indexes begin with ``lane``, since messages come and go in a few pages of
them: among a million pending reminders they would change as many pages as there are shards, and be half as fast.
"""

from __future__ import annotations

import os
import sqlite3
from typing import Any

from actorkit.errors import ConfigurationError, JournalUnavailable, NamespaceMismatch
from actorkit.journal.checks import shards_of_new

__all__ = ["APPLICATION_ID", "SCHEMA_VERSION", "connect", "prepare", "touch"]


SCHEMA_VERSION = 5
APPLICATION_ID = 0x61_6B_6A_31
"""``akj1``: marks the file as a journal of actorkit."""
_STATEMENTS_CACHED = 512
_SECRET_BYTES = 32

_TABLES = (
    "CREATE TABLE meta(name TEXT PRIMARY KEY, value NOT NULL) WITHOUT ROWID",
    """CREATE TABLE shard(
        shard INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, head INTEGER NOT NULL)""",
    """CREATE TABLE member(
        number INTEGER PRIMARY KEY AUTOINCREMENT, member TEXT NOT NULL UNIQUE, beats INTEGER NOT NULL,
        record BLOB NOT NULL)""",
    "CREATE TABLE lease(shard INTEGER PRIMARY KEY, owner TEXT NOT NULL)",
    "CREATE TABLE stream(id INTEGER PRIMARY KEY, name TEXT NOT NULL UNIQUE)",
    """CREATE TABLE record(
        row INTEGER PRIMARY KEY, log INTEGER NOT NULL, stream INTEGER NOT NULL, sequence INTEGER,
        type TEXT NOT NULL, version INTEGER NOT NULL, time_us INTEGER NOT NULL, epoch INTEGER NOT NULL,
        payload BLOB NOT NULL, metadata BLOB NOT NULL, key TEXT, outcome BLOB)""",
    "CREATE UNIQUE INDEX record_log ON record(log)",
    "CREATE UNIQUE INDEX record_stream ON record(stream, sequence)",
    "CREATE INDEX record_key ON record(stream, key) WHERE key IS NOT NULL",
    "CREATE INDEX record_keyed ON record(stream, time_us) WHERE key IS NOT NULL",
    """CREATE TABLE snapshot(
        stream TEXT NOT NULL, sequence INTEGER NOT NULL, time_us INTEGER NOT NULL, payload BLOB NOT NULL,
        PRIMARY KEY(stream, sequence))""",
    """CREATE TABLE owed(
        row INTEGER PRIMARY KEY, shard INTEGER NOT NULL, lane INTEGER NOT NULL, stream TEXT NOT NULL,
        name TEXT NOT NULL, number INTEGER NOT NULL, at_us INTEGER, tries INTEGER NOT NULL, call BLOB NOT NULL)""",
    "CREATE UNIQUE INDEX owed_name ON owed(lane, stream, name, number)",
    "CREATE INDEX owed_due ON owed(lane, shard, at_us) WHERE at_us IS NOT NULL",
    """CREATE TABLE run(
        stream TEXT PRIMARY KEY, type TEXT NOT NULL, phase TEXT NOT NULL, step TEXT NOT NULL, begun_us INTEGER NOT NULL,
        changed_us INTEGER NOT NULL, tries INTEGER NOT NULL, why TEXT NOT NULL, shard INTEGER) WITHOUT ROWID""",
    "CREATE INDEX run_phase ON run(type, phase, step, begun_us)",
    "CREATE INDEX run_active ON run(shard) WHERE shard IS NOT NULL",
    """CREATE TABLE refused(
        id INTEGER PRIMARY KEY AUTOINCREMENT, shard INTEGER NOT NULL, sender TEXT NOT NULL, target TEXT NOT NULL,
        number INTEGER, call BLOB NOT NULL, refusal BLOB NOT NULL, time_us INTEGER NOT NULL)""",
    """CREATE TABLE form(
        type TEXT NOT NULL, event TEXT NOT NULL, version INTEGER NOT NULL, form TEXT NOT NULL, release INTEGER NOT NULL,
        PRIMARY KEY(type, event, version, form)) WITHOUT ROWID""",
    "CREATE TABLE release(number INTEGER PRIMARY KEY, digest TEXT NOT NULL UNIQUE)",
)


def connect(file: str, *, busy_timeout_s: float, cache_max_kib: int) -> sqlite3.Connection:
    """The writer's connection. Every commit is synced; checkpoints are made by the writer alone.

    SQLite's automatic checkpoints would also run under our lock, but they ignore errors: a failed sync of the database
    file followed by a successful one loses what the log file no longer holds. Raises ``ConfigurationError`` where the
    file is something else than a journal, which is then left as it was.
    """
    db = sqlite3.connect(file, isolation_level=None, timeout=busy_timeout_s, cached_statements=_STATEMENTS_CACHED)
    try:
        _identify(db, file)
        for pragma in (
            "synchronous=FULL",
            "fullfsync=1",
            "checkpoint_fullfsync=1",
            "wal_autocheckpoint=0",
            "temp_store=MEMORY",
            f"cache_size=-{cache_max_kib}",
        ):
            db.execute(f"PRAGMA {pragma}").fetchall()
    except BaseException:
        db.close()
        raise
    return db


def _identify(db: sqlite3.Connection, file: str) -> None:
    try:
        marked = _application_id(db)
        tables = db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
    except sqlite3.DatabaseError as error:
        if getattr(error, "sqlite_errorname", "") != "SQLITE_NOTADB":
            raise
        raise ConfigurationError(f"{file} is not an SQLite database: give the journal a file of its own") from error
    if marked != APPLICATION_ID and (marked or tables):
        raise ConfigurationError(f"{file} is not a journal of actorkit: give the journal a file of its own")


def _application_id(db: sqlite3.Connection) -> int:
    id: int = db.execute("PRAGMA application_id").fetchone()[0]
    return id


def prepare(db: sqlite3.Connection, file: str, shards: int | None) -> tuple[int, int, bytes]:
    """Creates or checks the schema; returns the number of shards, the generation and the secret.

    Raises ``NamespaceMismatch`` where the file has another number of shards, ``ConfigurationError`` where a newer
    version of actorkit wrote it.
    """
    mode = db.execute("PRAGMA journal_mode=WAL").fetchone()[0]
    if mode != "wal":
        raise JournalUnavailable(f"{file}: SQLite cannot use its log file (mode {mode}): is it on a local file system?")
    if _application_id(db) != APPLICATION_ID:
        _create(db, shards_of_new(shards))
    meta: dict[str, Any] = dict(db.execute("SELECT name, value FROM meta").fetchall())
    if meta["schema"] != SCHEMA_VERSION:
        raise ConfigurationError(
            f"{file} has the journal schema {meta['schema']}, this version of actorkit knows {SCHEMA_VERSION}: "
            "use the version that wrote it, or another file"
        )
    if shards is not None and meta["shards"] != shards:
        raise NamespaceMismatch("shards", meta["shards"], shards)
    return meta["shards"], meta["generation"], meta["secret"]


def _create(db: sqlite3.Connection, shards: int) -> None:
    db.execute("BEGIN IMMEDIATE")
    try:
        for statement in _TABLES:
            db.execute(statement)
        meta = {"schema": SCHEMA_VERSION, "shards": shards, "generation": 1, "touched": 0}
        secret = os.urandom(_SECRET_BYTES)
        db.executemany("INSERT INTO meta VALUES (?, ?)", [*meta.items(), ("secret", secret)])
        db.executemany("INSERT INTO shard VALUES (?, 0, 0)", [(shard,) for shard in range(shards)])
        db.executemany("INSERT INTO lease VALUES (?, '')", [(shard,) for shard in range(shards)])
        db.execute(f"PRAGMA application_id={APPLICATION_ID}")
        db.execute("COMMIT")
    except BaseException:
        if db.in_transaction:
            db.execute("ROLLBACK")
        raise


def touch(db: sqlite3.Connection) -> None:
    """Makes a small write, so that the commit around it goes to disk."""
    db.execute("UPDATE meta SET value = value + 1 WHERE name = 'touched'")
