"""The members of a SQLite journal. ``member_files`` tells which of them have died."""

from __future__ import annotations

import sqlite3
from collections.abc import Collection

from actorkit.journal.engine.member_files import MemberFiles
from actorkit.journal.records import Presence
from actorkit.journal.sqlite.database import SqliteDatabase

_MEMBERS = "SELECT member, number, beats, record FROM member ORDER BY number"


class SqliteMembers:
    """The ``Members`` of a SQLite store."""

    def __init__(self, database: SqliteDatabase) -> None:
        self._database = database

    async def heartbeat(
        self, member: str, record: bytes, *, joins: bool = False, gone: Collection[tuple[str, int]] = ()
    ) -> list[Presence]:
        files = self._database.require_writer().member_files

        def heartbeat(db: sqlite3.Connection) -> list[Presence]:
            for other, beats in gone:
                if db.execute("DELETE FROM member WHERE member = ? AND beats = ?", (other, beats)).rowcount:
                    files.remove(other)
            for (other,) in db.execute("SELECT member FROM member WHERE member <> ?", (member,)).fetchall():
                if files.has_died(other):
                    _remove(db, files, other)
            if db.execute(
                "UPDATE member SET beats = beats + 1, record = ? WHERE member = ?", (record, member)
            ).rowcount:
                files.hold(member)
            elif joins:
                db.execute("INSERT INTO member(member, beats, record) VALUES (?, 1, ?)", (member, record))
                files.hold(member)
                files.remove_stale()
            else:
                files.remove(member)
            return [Presence(*row) for row in db.execute(_MEMBERS)]

        return await self._database.write(heartbeat)

    async def leave(self, member: str) -> None:
        files = self._database.require_writer().member_files
        await self._database.write(lambda db: _remove(db, files, member))

    async def list_members(self) -> list[Presence]:
        files = self._database.require_writer().member_files
        # This changes nothing, but member files may be tested only under the writer's lock.
        return await self._database.write(
            lambda db: [Presence(*row) for row in db.execute(_MEMBERS) if not files.has_died(row[0])]
        )


def _remove(db: sqlite3.Connection, files: MemberFiles, member: str) -> None:
    db.execute("DELETE FROM member WHERE member = ?", (member,))
    files.remove(member)
