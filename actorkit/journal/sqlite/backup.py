"""Backups of a journal in SQLite: one file with all that there was at one moment, made while nodes run.

To copy the file itself is no backup, since its newest part is in the log file beside it; and a file that is put back
beside a log file that was left there would be changed by that.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from threading import Thread

from actorkit.errors import ConfigurationError, JournalUnavailable
from actorkit.journal.sqlite.members import has_members
from actorkit.journal.sqlite.schema import APPLICATION_ID

__all__ = ["back_up", "restore"]

_POLL_S = 0.1
_BESIDE = ("", "-wal", "-shm")
"""The suffixes of all files of a journal."""


def back_up(journal: Path, backup: Path, progress: Callable[[str, int, int], None]) -> None:
    """Writes a backup to a file that does not exist yet, and syncs it. Nodes may run, and are not held up.

    Raises ``ConfigurationError`` where there is a file already, ``JournalUnavailable`` where it cannot be written.
    """
    _check_journal(journal)
    if backup.exists():
        raise ConfigurationError(f"there is a file {backup} already: give another name, or delete it")
    part = backup.with_name(f"{backup.name}.part")
    part.unlink(missing_ok=True)
    errors: list[Exception] = []

    def write() -> None:
        try:
            with closing(sqlite3.connect(journal, isolation_level=None)) as db:
                # In one transaction: as of one moment, while others go on writing.
                db.execute("VACUUM INTO ?", (str(part),))
            with closing(sqlite3.connect(part, isolation_level=None)) as db:
                # Those who use the journal do not use the backup.
                db.execute("DELETE FROM member")
                db.execute("UPDATE lease SET owner = ''")
            _sync(part)
            part.rename(backup)
            _sync(backup.parent)
        except (OSError, sqlite3.Error) as error:
            errors.append(error)

    writer = Thread(target=write)
    writer.start()
    size = journal.stat().st_size
    while writer.is_alive():
        writer.join(_POLL_S)
        progress("written", min(_size(part), size), size)
    if errors:
        part.unlink(missing_ok=True)
        raise JournalUnavailable(f"{backup} cannot be written: {errors[0]}") from errors[0]
    progress("written", size, size)


def restore(journal: Path, backup: Path) -> Path | None:
    """Puts a backup in the journal's place, and returns what the former journal is called from now on, if there was
    one.

    Raises ``ConfigurationError`` where nodes use the journal, or the file is no backup.
    """
    _check_journal(backup)
    if has_members(journal):
        raise ConfigurationError(f"nodes use {journal}: stop them first, since they know more than the backup")
    part = journal.with_name(f"{journal.name}.part")
    part.unlink(missing_ok=True)
    with closing(_read_only(backup)) as source, closing(sqlite3.connect(part, isolation_level=None)) as db:
        # Rather than the file: if it is a journal that was in use, its newest part is in the log file beside it.
        source.backup(db)
        # What was answered since is gone, and whoever has read it is to notice.
        db.execute("UPDATE meta SET value = max(value + 1, ?) WHERE name = 'generation'", (int(time.time()),))
    _sync(part)
    former = None
    if journal.exists():
        former = journal.with_name(f"{journal.name}.before-{time.strftime('%Y%m%d-%H%M%S')}")
        # The log file first: without it the journal would lack its newest part, and with it the backup gets that.
        for beside in reversed(_BESIDE):
            if (file := journal.with_name(journal.name + beside)).exists():
                file.rename(former.with_name(former.name + beside))
    for beside in _BESIDE[1:]:
        journal.with_name(journal.name + beside).unlink(missing_ok=True)
    part.rename(journal)
    _sync(journal.parent)
    return former


def _check_journal(file: Path) -> None:
    """Raises ``ConfigurationError`` for what is no journal, or a damaged one."""
    if not file.is_file():
        raise ConfigurationError(f"there is no file {file}")
    try:
        with closing(_read_only(file)) as db:
            is_journal = db.execute("PRAGMA application_id").fetchone() == (APPLICATION_ID,)
            damage = db.execute("PRAGMA quick_check(1)").fetchone()[0] if is_journal else "ok"
    except sqlite3.DatabaseError as error:
        raise ConfigurationError(f"{file} cannot be read as a journal: {error}") from error
    if not is_journal:
        raise ConfigurationError(f"{file} is no journal of actorkit")
    if damage != "ok":
        raise ConfigurationError(f"{file} is damaged: {damage}")


def _read_only(file: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{file.resolve().as_uri()}?mode=ro", uri=True)


def _size(file: Path) -> int:
    try:
        return file.stat().st_size
    except FileNotFoundError:
        return 0


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
