"""The connection that writes to a SQLite file: one transaction at a time, and what its failures mean.

Used by one thread, while it has the lock (``lock``).
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from typing import TypeVar

import structlog

from actorkit.errors import AppendUncertain, JournalFailed, JournalUnavailable
from actorkit.journal.settings import SqliteSettings
from actorkit.journal.sqlite.checkpoint import Checkpointer
from actorkit.journal.sqlite.errors import is_fatal, write_error
from actorkit.journal.sqlite.schema import connect, prepare, touch

__all__ = ["WriterConnection"]

T = TypeVar("T")
_log = structlog.get_logger("actorkit.journal")


class WriterConnection:
    """A connection with what is known about its last commits.

    ``unsettled`` is set by a commit that failed and cleared by the next one that succeeded: in between, what is absent
    from the file may still come back. ``failed`` is set for good by a failed sync, and by an error that nobody has
    foreseen: nothing is written after that.
    """

    def __init__(self, file: str, settings: SqliteSettings) -> None:
        self.unsettled = False
        self.failed: JournalFailed | None = None
        self.checkpointer = Checkpointer(file, settings)
        self._file = file
        self._settings = settings
        self._db: sqlite3.Connection | None = None
        self._weigh: Callable[[], int] | None = None
        self._forget: list[Callable[[], None]] = []
        self._files: dict[str, tuple[int, int] | None] = {}
        """The files that are written, by their names; ``None``: there was none yet."""

    @property
    def is_open(self) -> bool:
        return self._db is not None

    def on_rollback(self, forget: Callable[[], None]) -> None:
        """Registers what drops remembered values when a transaction has not committed."""
        self._forget.append(forget)

    def crashed(self, error: BaseException) -> None:
        """Ends all writing: it is unknown if locks are held, and what a checkpoint has done."""
        self.failed = JournalFailed(f"The writer of {self._file} has failed with {error!r}. This process must exit.")
        self.failed.__cause__ = error
        _log.critical("journal.writer_failed", file=self._file, error=repr(error), exc_info=error)

    def failed_elsewhere(self, error: AppendUncertain | JournalFailed) -> None:
        """Notes a failed commit of another connection of this process: what that says of the file holds here as
        well."""
        self.unsettled = True
        if isinstance(error, JournalFailed):
            self.failed = error

    def open(self, shards: int | None, *, settle: bool = True) -> tuple[int, int, bytes]:
        """Returns what ``prepare`` does. ``settle``: what a crash may have left is settled first."""
        try:
            db = connect(
                self._file, busy_timeout_s=self._settings.busy_timeout_s, cache_max_kib=self._settings.cache_max_kib
            )
        except sqlite3.Error as error:
            raise write_error(error, self._file, written=False) from error
        try:
            found = prepare(db, self._file, shards)
            if settle:
                self.checkpointer.settle(db)
        except sqlite3.Error as error:
            db.close()
            raise self._failure(write_error(error, self._file, written=False)) from error
        except BaseException:
            db.close()
            raise
        self._db = db
        self._files = {}
        return found

    def close(self) -> None:
        """Closes the connection. The caller holds the lock, since the last one to close makes a checkpoint."""
        db, self._db = self._db, None
        if db is None:
            return
        try:
            if self.failed is None:
                self.checkpointer.passive(db)
            db.close()
        except sqlite3.Error as error:
            raise self._failure(write_error(error, self._file, written=False)) from error

    def transaction(self, body: Callable[[sqlite3.Connection], T], pages: Callable[[], int]) -> T:
        """Runs ``body`` in one transaction; its result is durable when this returns.

        ``pages`` says about how many pages it has written. Raises ``JournalUnavailable`` if surely nothing was stored,
        ``AppendUncertain`` if that is not known, ``JournalFailed`` if the process must end.
        """
        if self.failed is not None:
            raise self.failed.with_traceback(None)
        db = self._db
        if db is None:
            raise JournalUnavailable(f"The journal {self._file} is not open.")
        written = committing = False
        try:
            db.execute("BEGIN IMMEDIATE")
            self._check_files()
            before = db.total_changes
            written = True
            result = body(db)
            if self.unsettled:
                touch(db)
            written = db.total_changes != before
            committing = True
            db.execute("COMMIT")
        except sqlite3.Error as error:
            self._roll_back(db, written)
            raise self._failure(write_error(error, self._file, written=written)) from error
        except BaseException:
            # Raised by the body itself, before the commit: nothing of it is stored. Or there was no memory to commit.
            self._roll_back(db, written=committing and written)
            raise
        if written:
            self.unsettled = False
            self._weigh = pages
        return result

    def vacuum(self) -> None:
        """Rewrites the file without its free pages, in one transaction."""
        db = self._db
        if db is None:
            raise JournalUnavailable(f"The journal {self._file} is not open.")
        try:
            # VACUUM builds a temporary copy of the whole database.
            db.execute("PRAGMA temp_store=FILE")
            try:
                db.execute("VACUUM")
            finally:
                db.execute("PRAGMA temp_store=MEMORY")
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        except sqlite3.Error as error:
            raise self._failure(write_error(error, self._file, written=False)) from error

    def _check_files(self) -> None:
        """Raises ``JournalFailed`` where the file, or its log, has been deleted or replaced: what is written goes into
        what nobody will ever open again."""
        found = {name: _identity(name) for name in (self._file, f"{self._file}-wal")}
        for name, known in self._files.items():
            if known is not None and found[name] != known:
                self.failed = JournalFailed(
                    f"{name} has been deleted or replaced while it was in use, so this process must exit. Commands "
                    "acknowledged since then are lost. Restore a backup before you start again."
                )
                raise self.failed
        self._files = found

    def _roll_back(self, db: sqlite3.Connection, written: bool) -> None:
        self.unsettled = self.unsettled or written
        for forget in self._forget:
            forget()
        if not db.in_transaction:
            return
        try:
            db.execute("ROLLBACK")
        except sqlite3.Error as error:
            self.failed = JournalFailed(
                f"A transaction on {self._file} cannot be rolled back: {error}. This process must exit."
            )
            raise self.failed from error

    def _failure(self, error: Exception) -> Exception:
        if isinstance(error, JournalFailed):
            self.failed = error
        return error

    def checkpoint(self) -> None:
        """Checkpoints if it is time to; called after a transaction was answered, before the lock is released."""
        db, weigh = self._db, self._weigh
        if db is None or weigh is None or self.failed is not None:
            return
        self._weigh = None
        self.checkpointer.wrote(weigh())
        try:
            self.checkpointer.due(db)
        except sqlite3.Error as error:
            # What is committed stays in the log file, so only a failed sync of the database file is fatal.
            if is_fatal(error):
                self._failure(write_error(error, self._file, written=True))
            _log.warning("journal.checkpoint_failed", file=self._file, error=str(error))


def _identity(file: str) -> tuple[int, int] | None:
    try:
        status = os.stat(file)
    except FileNotFoundError:
        return None
    return status.st_dev, status.st_ino
