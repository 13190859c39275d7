"""Lock files that let the members of a SQLite journal notice at once when another member dies.

All members are processes on one machine. Each holds a lock on a small file beside the database while it is a member. If
that lock is free, the process has died, and its shards can be acquired without waiting for its lease to expire. A
suspended process keeps its lock, so the others must wait for its lease to expire. They also wait if the file is
missing, because the database may have been copied or mounted without it.

Members create and test these files only under the journal's file lock, so none sees a file before it is locked.
"""

from __future__ import annotations

import os
from contextlib import suppress
from glob import escape
from pathlib import Path
from urllib.parse import quote

from actorkit.journal.sqlite.lock import close_file, fcntl, open_file

__all__ = ["MemberFiles", "has_members"]


class MemberFiles:
    """The lock files that show which members of a journal are alive. Only the writer thread uses this object."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._held: dict[str, int] = {}
        """The descriptors of the files that this process has locked, by member."""

    def has_died(self, member: str) -> bool:
        """Return True if the member's file exists and is not locked."""
        return _is_free(self._path(member))

    def close(self) -> None:
        """Delete the files that this process holds. A member that has not left is removed when its lease expires."""
        for member in list(self._held):
            self.remove(member)

    def _path(self, member: str) -> Path:
        return self._file.with_name(f"{self._file.name}-member-{quote(member, safe='')}")

    def hold(self, member: str) -> None:
        """Create and lock the member's file, unless this process already holds it and it still exists."""
        held = self._held.get(member)
        if fcntl is None or (held is not None and os.fstat(held).st_nlink):
            return
        self.remove(member)
        try:
            self._held[member] = file = open_file(self._path(member))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            # Without the file, the lease alone decides whether this member is alive.
            self.remove(member)

    def remove(self, member: str) -> None:
        with suppress(OSError):
            self._path(member).unlink()
        if member in self._held:
            close_file(self._held.pop(member))

    def remove_stale(self) -> None:
        """Delete all unlocked member files, such as those of a former database at the same path."""
        for path in self._file.parent.glob(f"{escape(self._file.name)}-member-*"):
            if _is_free(path):
                path.unlink(missing_ok=True)


def has_members(file: Path) -> bool:
    """Return True if a running process is a member of the journal in this file."""
    paths = file.parent.glob(f"{escape(file.name)}-member-*")
    return any(path.exists() and not _is_free(path) for path in paths)


def _is_free(path: Path) -> bool:
    """Return True if the file exists and no process holds its lock."""
    if fcntl is None:
        return False
    try:
        file = os.open(path, os.O_RDONLY)
    except OSError:
        return False
    try:
        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    finally:
        os.close(file)
    return True
