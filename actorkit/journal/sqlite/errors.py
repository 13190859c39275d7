"""The meaning of SQLite's errors for what was asked.

The question is always: is it stored? Before anything was written the answer is no. After a commit that failed nobody
knows: such a commit was seen absent in the same file, and present again after a kill. After a sync that failed not even
a later success means anything, because the kernel then counts the lost pages as written (Rebello et al., "Can
applications recover from fsync failures?", 2020): the process must end.
"""

from __future__ import annotations

import sqlite3

from actorkit.errors import AppendUncertain, JournalCorrupt, JournalError, JournalFailed, JournalUnavailable

__all__ = ["is_busy", "is_fatal", "no_lock", "read_error", "write_error"]

_FATAL = frozenset(
    {
        "SQLITE_IOERR_FSYNC",
        "SQLITE_IOERR_DIR_FSYNC",
        "SQLITE_IOERR_VNODE",
        "SQLITE_IOERR_DATA",
        "SQLITE_IOERR_CORRUPTFS",
        "SQLITE_READONLY_DBMOVED",
        "SQLITE_NOTADB",
    }
)


def _name(error: BaseException) -> str:
    return getattr(error, "sqlite_errorname", None) or ""


def is_busy(error: BaseException) -> bool:
    """True if somebody else holds a lock on the file."""
    return _name(error).startswith(("SQLITE_BUSY", "SQLITE_LOCKED"))


def is_fatal(error: BaseException) -> bool:
    """True if nothing that the file says can be trusted from now on."""
    name = _name(error)
    return name in _FATAL or name.startswith("SQLITE_CORRUPT")


def no_lock(file: str, within_s: float) -> str:
    """Returns the text of the error for a lock that another process has held for too long."""
    return (
        f"The lock of {file} was not free within {within_s:g} s, so nothing was stored. Another process holds the lock "
        "file. If it is suspended, resume or kill it. Then retry."
    )


def write_error(error: sqlite3.Error, file: str, *, written: bool) -> JournalError:
    """The error of a write; ``written`` says whether anything may have reached the disk by then."""
    text = f"{file}: {error} ({_name(error) or type(error).__name__})"
    translated: JournalError
    if is_fatal(error):
        translated = JournalFailed(f"{text}. The state of the file on disk is unknown, so this process must exit.")
    elif written:
        translated = AppendUncertain(f"{text}. It is unknown whether the write is stored.")
    elif is_busy(error):
        translated = JournalUnavailable(f"{text}. Another process holds the file, so nothing was stored. Retry later.")
    else:
        translated = JournalUnavailable(f"{text}. Nothing was stored.")
    translated.__cause__ = error
    return translated


def read_error(error: sqlite3.Error, file: str) -> JournalError:
    """The error of a read."""
    text = f"{file}: {error} ({_name(error) or type(error).__name__})"
    translated: JournalError
    if _name(error).startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
        translated = JournalCorrupt(f"{text}. Restore the file from a backup.")
    else:
        translated = JournalUnavailable(text)
    translated.__cause__ = error
    return translated
