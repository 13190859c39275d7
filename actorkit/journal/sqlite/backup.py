"""Backups of a journal in SQLite: one file with all that there was at one moment, made while nodes run.

To copy the file itself is no backup, since its newest part is in the log file beside it; and a file that is put back
beside a log file that was left there would be changed by that.
"""

from __future__ import annotations

import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, suppress
from itertools import count
from pathlib import Path

from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.sqlite.errors import is_busy
from actorkit.journal.sqlite.files import replacing, sync
from actorkit.journal.sqlite.members import has_members
from actorkit.journal.sqlite.schema import check_schema, connect_read_only, stored_schema
from actorkit.journal.sqlite.upgrade import is_open_elsewhere, outdated_schema

__all__ = ["archive_location", "back_up", "damage_in", "restore"]

_POLL_S = 0.1
_EPOCH_STEP = 1 << 16
"""The least amount by which a restore raises the epochs, in case the clock has been set back."""
_DAMAGE_MAX = 10
_BESIDE = ("", "-wal", "-shm")
"""The suffixes of all files of a journal."""


def back_up(journal: Path, backup: Path, progress: Callable[[str, int, int], None]) -> None:
    """Writes a backup to a file that does not exist yet, and syncs it. Nodes may run, and are not held up.

    An older journal is not migrated, so the release that wrote it can open the backup.

    Raises ``ConfigurationError`` where there is a file already, ``JournalUnavailable`` where it cannot be written.
    """
    schema = _check_journal(journal)
    if backup.exists():
        raise ConfigurationError(f"The file {backup} already exists. Choose another name, or delete it.")
    try:
        with replacing(backup, like=journal) as part, ThreadPoolExecutor(1) as thread:
            size = journal.stat().st_size
            written = thread.submit(_write_backup, journal, part, schema)
            while wait([written], _POLL_S).not_done:
                progress("written", min(part.stat().st_size, size), size)
            written.result()
    except (OSError, sqlite3.Error) as error:
        raise JournalUnavailable(f"The backup {backup} cannot be written: {error}") from error
    progress("written", size, size)


def _write_backup(journal: Path, backup: Path, schema: int) -> None:
    with closing(sqlite3.connect(journal, isolation_level=None)) as db:
        # In one transaction: as of one moment, while others go on writing.
        db.execute("VACUUM INTO ?", (str(backup),))
    with closing(sqlite3.connect(backup, isolation_level=None)) as db:
        # Those who use the journal do not use the backup.
        if schema > 1:
            db.execute("DELETE FROM member")
        db.execute("UPDATE lease SET owner = ''")


def restore(journal: Path, backup: Path) -> Path | None:
    """Puts a backup in the journal's place, and returns the new name of the former journal, if there was one.

    An older backup is migrated when it is next opened. Raises ``ConfigurationError`` if nodes use the journal, or if
    the file is not a backup that this version can open.
    """
    _check_journal(backup)
    if has_members(journal) or _has_older_nodes(journal):
        raise ConfigurationError(f"Nodes are using {journal}. Stop them before you restore it.")
    former = None
    with replacing(journal, like=journal if journal.exists() else backup) as part:
        with closing(connect_read_only(backup)) as source, closing(sqlite3.connect(part, isolation_level=None)) as db:
            # Rather than the file: if it is a journal that was in use, its newest part is in the log file beside it.
            source.backup(db)
            # What was answered since is gone, and whoever has read it is to notice.
            generation, epoch = _successors(journal)
            db.execute("UPDATE meta SET value = max(value + 1, ?) WHERE name = 'generation'", (generation,))
            # The epoch is all that tells the two histories apart once retention has removed their records.
            db.execute("UPDATE shard SET epoch = max(epoch + ?, ?)", (_EPOCH_STEP, epoch))
        # Before the journal is moved away, so that a full disk leaves it in place.
        sync(part)
        if journal.exists():
            name = f"{journal.name}.before-{time.strftime('%Y%m%d-%H%M%S')}"
            names = (journal.with_name(f"{name}.{n}" if n > 1 else name) for n in count(1))
            former = next(each for each in names if not each.exists())
            # The log file first: without it the journal would lack its newest part, and with it the backup gets that.
            for beside in reversed(_BESIDE):
                if (file := journal.with_name(journal.name + beside)).exists():
                    file.rename(former.with_name(former.name + beside))
        for beside in _BESIDE[1:]:
            journal.with_name(journal.name + beside).unlink(missing_ok=True)
    return former


def _successors(journal: Path) -> tuple[int, int]:
    """A generation and an epoch above those of the history that a restore discards."""
    generation, epoch = int(time.time()), time.time_ns() // 1000
    # A missing or damaged journal is the usual reason for a restore. The clock must do then.
    with suppress(sqlite3.Error, TypeError), closing(_connect_untouched(journal)) as db:
        generation = max(generation, _generation(db) + 1)
        # The step covers the epochs that only the log file has.
        epoch = max(epoch, db.execute("SELECT max(epoch) FROM shard").fetchone()[0] + _EPOCH_STEP)
    return generation, epoch


def _connect_untouched(file: Path) -> sqlite3.Connection:
    """Reads a file that nobody writes. It ignores the log file, and creates no file beside it."""
    return sqlite3.connect(f"{file.resolve().as_uri()}?immutable=1&mode=ro", uri=True)


def _generation(db: sqlite3.Connection) -> int:
    generation: int = db.execute("SELECT value FROM meta WHERE name = 'generation'").fetchone()[0]
    return generation


def archive_location(file: Path) -> str | None:
    """The location of the archive that a backup refers to, if it has one."""
    with closing(_connect_untouched(file)) as db:
        if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'segment'").fetchone() is None:
            return None
        found = db.execute("SELECT location FROM archive WHERE EXISTS (SELECT 1 FROM segment)").fetchone()
    return None if found is None else str(found[0])


def damage_in(file: Path) -> list[str]:
    """The first faults that SQLite finds in the pages and indexes. Raises ``JournalUnavailable`` if it is locked."""
    try:
        with closing(connect_read_only(file)) as db:
            found = [row[0] for row in db.execute(f"PRAGMA integrity_check({_DAMAGE_MAX})")]
    except sqlite3.DatabaseError as error:
        _check_not_busy(file, error)
        return [str(error)]
    return [] if found == ["ok"] else found


def _check_not_busy(file: Path, error: sqlite3.Error) -> None:
    if is_busy(error):
        raise JournalUnavailable(f"{file} is locked by another process: {error}. Retry later.") from error


def _has_older_nodes(journal: Path) -> bool:
    """True if an outdated journal is in use. Nodes of schema 1 have no member files to tell by."""
    try:
        # Without the shared-memory file nobody has the journal open, and looking would create that file.
        if not journal.with_name(f"{journal.name}-shm").exists():
            return False
        return outdated_schema(journal, 0) is not None and is_open_elsewhere(journal)
    except sqlite3.Error as error:
        # A missing or damaged journal is the usual reason for a restore.
        return is_busy(error)


def _check_journal(file: Path) -> int:
    """Returns the schema. Raises ``ConfigurationError`` for a file that is no journal, a damaged or a newer one."""
    if not file.is_file():
        raise ConfigurationError(f"There is no file {file}. Check the path.")
    try:
        with closing(connect_read_only(file)) as db:
            schema = stored_schema(db)
            damage = "ok" if schema is None else db.execute("PRAGMA quick_check(1)").fetchone()[0]
            is_unfinished = schema is not None and damage == "ok" and _generation(db) < 0
    except sqlite3.DatabaseError as error:
        _check_not_busy(file, error)
        raise ConfigurationError(f"{file} cannot be read as a journal: {error}") from error
    if schema is None:
        raise ConfigurationError(f"{file} is not an actorkit journal. Check the path.")
    if damage != "ok":
        raise ConfigurationError(f"{file} is damaged: {damage}. Use another backup.")
    if is_unfinished:
        raise ConfigurationError(
            f"{file} is an unfinished copy, so it lacks data. Finish it with `actorkit journal copy`, or use another "
            "file."
        )
    check_schema(file, schema)
    return schema
