"""The members of a journal in SQLite, and who of them owns which shard.

All members are processes of one machine, which knows when one of them has ended. So each holds the lock of a small file
beside the database for as long as it is a member. If that lock is free, its process has died, by whatever signal, and
its shards are free at once. A process that is stopped still has its lock, and others' clocks decide, as they do where
the file is missing: that says nothing, since the database may have been copied, or mounted alone.

Files are created and looked at only under the writers' lock, so nobody finds one before it is locked.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from glob import escape
from pathlib import Path
from urllib.parse import quote

from actorkit.journal.protocols import Acquired, Held, Presence
from actorkit.journal.sqlite.lock import close_file, fcntl, open_file

__all__ = ["STATUS", "SqliteMembers", "acquire", "has_members", "release"]

_OWNERS = "shard JOIN lease USING (shard) LEFT JOIN member ON member.member = lease.owner"
STATUS = f"""SELECT json_group_array(json_array(shard, coalesce(member, ''), epoch, head)) FROM {_OWNERS}
    WHERE ?1 IS NULL OR shard IN (SELECT value FROM json_each(?1))"""  # noqa: S608 - our own constant
_LEASE = f"SELECT coalesce(member, ''), epoch, head FROM {_OWNERS} WHERE shard = ?"  # noqa: S608 - our own constant


class SqliteMembers:
    """The work of a process as a member, in transactions of its writer's thread, and the files that it holds."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._held: dict[str, int] = {}

    def announce(
        self, db: sqlite3.Connection, member: str, record: bytes, *, joins: bool, gone: Collection[tuple[str, int]]
    ) -> list[Presence]:
        for other, beats in gone:
            if db.execute("DELETE FROM member WHERE member = ? AND beats = ?", (other, beats)).rowcount:
                self._remove(other)
        for (other,) in db.execute("SELECT member FROM member WHERE member <> ?", (member,)).fetchall():
            if _is_free(self._path(other)):
                self.depart(db, other)
        if db.execute("UPDATE member SET beats = beats + 1, record = ? WHERE member = ?", (record, member)).rowcount:
            self._hold(member)
        elif joins:
            db.execute("INSERT INTO member(member, beats, record) VALUES (?, 1, ?)", (member, record))
            self._hold(member)
            self._tidy()
        else:
            self._remove(member)
        rows = db.execute("SELECT member, number, beats, record FROM member ORDER BY number")
        return [Presence(*row) for row in rows]

    def depart(self, db: sqlite3.Connection, member: str) -> None:
        db.execute("DELETE FROM member WHERE member = ?", (member,))
        self._remove(member)

    def close(self) -> None:
        """Closes all files. A member that has not departed is gone once others have seen it stand still."""
        for member in list(self._held):
            self._remove(member)

    def _path(self, member: str) -> Path:
        return self._file.with_name(f"{self._file.name}-member-{quote(member, safe='')}")

    def _hold(self, member: str) -> None:
        """Creates the member's file, unless it is held already and still there, and locks it."""
        held = self._held.get(member)
        if fcntl is None or (held is not None and os.fstat(held).st_nlink):
            return
        self._remove(member)
        try:
            self._held[member] = file = open_file(self._path(member))
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            # Others' clocks will do.
            self._remove(member)

    def _remove(self, member: str) -> None:
        with suppress(OSError):
            self._path(member).unlink()
        if member in self._held:
            close_file(self._held.pop(member))

    def _tidy(self) -> None:
        """Deletes the files of those who have died as members of another database in this place."""
        for path in self._file.parent.glob(f"{escape(self._file.name)}-member-*"):
            if _is_free(path):
                path.unlink(missing_ok=True)


def has_members(file: Path) -> bool:
    """True if a process of this machine is a member of the journal in this file."""
    paths = file.parent.glob(f"{escape(file.name)}-member-*")
    return any(path.exists() and not _is_free(path) for path in paths)


def _is_free(path: Path) -> bool:
    """True if the file is there, and nobody holds its lock."""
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


def acquire(db: sqlite3.Connection, shards: Sequence[int], *, owner: str) -> list[Acquired | Held]:
    """Gives a member what is free, or its own; raises ``KeyError`` for a shard that does not exist."""
    joined = db.execute("SELECT 1 FROM member WHERE member = ?", (owner,)).fetchone() is not None
    answers: list[Acquired | Held] = []
    for shard in shards:
        row = db.execute(_LEASE, (shard,)).fetchone()
        if row is None:
            raise KeyError(shard)
        holder, epoch, head = row
        if not joined or holder not in ("", owner):
            answers.append(Held(shard, epoch, holder))
            continue
        db.execute("UPDATE shard SET epoch = ? WHERE shard = ?", (epoch + 1, shard))
        db.execute("UPDATE lease SET owner = ? WHERE shard = ?", (owner, shard))
        answers.append(Acquired(shard, epoch + 1, head))
    return answers


def release(db: sqlite3.Connection, epochs: Mapping[int, int], *, owner: str) -> None:
    db.executemany(
        """UPDATE lease SET owner = '' WHERE shard = ? AND owner = ?
            AND (SELECT epoch FROM shard WHERE shard.shard = lease.shard) = ?""",
        [(shard, owner, epoch) for shard, epoch in epochs.items()],
    )
