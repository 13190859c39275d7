"""The changes that a batch of appends makes to messages and reminders in SQLite.

Both are rows of one table. A reminder is stored like a lane of its own with one message, whose number is its time. When
a lane is due stands in the row of its first message: so it costs nothing beside them, and ends with the last one.

Appends build on each other, also within a batch: one settles what another has sent, a lane has ended or not. So what a
batch concerns is read first, in few steps, then changed in memory append by append, and stored at the end, again in few
steps. All of it happens inside the batch's transaction.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Sequence
from typing import Any, Final, TypeAlias

import msgspec

from actorkit.journal.checks import NUMBER_BITS
from actorkit.journal.protocols import Append, Settlement
from actorkit.journal.sqlite.statements import insert_many, look_up

__all__ = ["READ_REFUSED", "Owed", "drop_refused", "place", "retry_refused"]


_Name: TypeAlias = tuple[int, str, str]
"""1, sender, target; of a reminder 0, stream, name."""
_NONE: Final = -(1 << 63)
"""Below all numbers."""

READ_REFUSED = """SELECT id, sender, target, call, refusal, time_us FROM refused WHERE id > ? ORDER BY id LIMIT ?"""

_SAME = "lane = wanted.lane AND stream = wanted.stream AND name = wanted.name"
_FIRST = f"(SELECT row FROM owed WHERE {_SAME} ORDER BY number LIMIT 1)"  # noqa: S608 - our own constants
_LOAD_LANES = f"""
    WITH wanted(n, lane, stream, name, settled) AS (VALUES {{wanted}})
    SELECT json_group_array(json_array(n, number, shard, at_us, tries, row, CASE WHEN number > settled THEN 1 ELSE
        CASE number WHEN settled THEN 1 ELSE (SELECT count(*) FROM owed WHERE {_SAME} AND number <= settled) END
        + EXISTS (SELECT 1 FROM owed WHERE {_SAME} AND number > settled) END))
    FROM wanted CROSS JOIN owed AS first ON row = {_FIRST}"""  # noqa: S608 - our own constants
"""``settled`` is the last message of the lane that the batch settles: of those after it, one counts for all."""
_LOAD_MESSAGES = """
    WITH wanted(n, lane, stream, name, number) AS (VALUES {wanted})
    SELECT json_group_array(json_array(n, row)) FROM wanted CROSS JOIN owed USING (lane, stream, name, number)"""
_PLACE = f"""
    WITH wanted(n, lane, stream, name, at_us, tries) AS (VALUES {{wanted}})
    UPDATE owed SET at_us = first.at_us, tries = first.tries
    FROM (SELECT at_us, tries, {_FIRST} AS row FROM wanted) AS first WHERE owed.row = first.row"""  # noqa: S608
_numbers = msgspec.json.Decoder(list[list[int]]).decode


class _LaneChanges(msgspec.Struct, gc=False):
    """A lane or a reminder in the middle of a batch."""

    messages: dict[int, int | bytes]
    """The messages that the batch concerns, by number: the row of each, or its call if it is not stored yet."""
    shard: int
    at_us: int
    tries: int
    row: int
    """The row in which its time stands; 0: it has to be put into the first one."""
    stored: int
    """The number of messages that are left of those in the file."""


class Owed:
    """The lanes and reminders that a batch concerns, as they are after the appends that were accepted so far."""

    def __init__(self, db: sqlite3.Connection, batch: Sequence[Append]) -> None:
        """Reads what is in the file."""
        self._db = db
        self._lanes: dict[_Name, _LaneChanges] = {}
        self._deleted: list[int] = []
        self._refused: list[Any] = []
        self._reminders: dict[str, set[str]] = {}
        """The names of all reminders that a stream may have, for the streams that the batch deletes."""
        self._load(batch)

    def _load(self, batch: Sequence[Append]) -> None:
        wanted: dict[_Name, int] = {}
        settled: list[tuple[_Name, int]] = []
        for append in batch:
            stream = append.stream
            if append.settles is not None:
                name, number = message = _settled(stream, append.settles)
                settled.append(message)
                if number > wanted.get(name, _NONE):
                    wanted[name] = number
            for reminder in append.reminders:
                wanted.setdefault((0, stream, reminder[0]), _NONE)
            if append.origin is not None and append.origin.deletes:
                pending = self._db.execute("SELECT name FROM owed WHERE lane = 0 AND stream = ?", (stream,))
                self._reminders[stream] = {reminder for (reminder,) in pending}
                wanted |= {key: _NONE for each in self._reminders[stream] if (key := (0, stream, each)) not in wanted}
            for sending in append.sends:
                wanted.setdefault((1, stream, sending.target), _NONE)
            for lane in append.lanes:
                wanted.setdefault((1, stream, lane[0]), _NONE)
        lanes, names = self._lanes, list(wanted)
        for n, number, shard, at_us, tries, row, stored in self._found(
            _LOAD_LANES, [(*name, last) for name, last in wanted.items()]
        ):
            lanes[names[n]] = _LaneChanges({number: row}, shard, at_us, tries, row, stored)
        # Most messages are the first of their lane.
        others = [(name, number) for name, number in settled if name in lanes and number not in lanes[name].messages]
        for n, row in self._found(_LOAD_MESSAGES, [(*name, number) for name, number in others]):
            name, number = others[n]
            lanes[name].messages[number] = row

    def _found(self, statement: str, keys: Sequence[tuple[object, ...]]) -> list[list[int]]:
        """Rows of numbers; the first one says which key it is of."""
        rows: list[list[int]] = []
        for start, some, parameters in look_up(statement, keys):
            found = _numbers(self._db.execute(some, parameters).fetchone()[0])
            if start:
                for row in found:
                    row[0] += start
            rows += found
        return rows

    def settle(self, append: Append) -> bool:
        """Deletes what the append handles; false: it is not there."""
        settles = append.settles
        if settles is None:
            return True
        name, number = _settled(append.stream, settles)
        lane = self._lanes.get(name)
        if lane is None or number not in lane.messages:
            return False
        message = self._delete(name, lane, number)
        refusal = settles.refusal
        if refusal is not None:
            if isinstance(message, int):
                (message,) = self._db.execute("SELECT call FROM owed WHERE row = ?", (message,)).fetchone()
            kept = number if name[0] else None
            self._refused += (lane.shard, name[1], append.stream, kept, message, refusal, append.time_us)
        return True

    def owe(self, append: Append, position: int) -> bool:
        """Takes the append's reminders, messages and lanes; ``position`` is that of its last record.

        Returns ``Appended.first_in_lanes``.
        """
        shard, stream, lanes = append.shard, append.stream, self._lanes
        reminders: Sequence[tuple[str, int, bytes]] = append.reminders
        if stream in self._reminders:
            if append.origin is not None and append.origin.deletes:
                reminders = [*((each, 0, b"") for each in self._reminders[stream]), *reminders]
            self._reminders[stream].update(each.name for each in append.reminders)
        for reminder, at_us, call in reminders:
            name = (0, stream, reminder)
            before = lanes.get(name)
            if before is not None:
                self._delete(name, before, next(iter(before.messages)))
            if at_us:
                lanes[name] = _LaneChanges({at_us: call}, shard, at_us, 0, 0, 0)
        number, first_in_lanes = position << NUMBER_BITS, bool(append.sends)
        for sending in append.sends:
            target, call = sending.target, sending.call
            name = (1, stream, target)
            lane = lanes.get(name)
            if lane is None:
                lanes[name] = _LaneChanges({number: call}, shard, append.time_us, 0, 0, 0)
            else:
                lane.messages[number] = call
                first_in_lanes = False
            number += 1
        for target, at_us, tries in append.lanes:
            lane = lanes.get((1, stream, target))
            if lane is not None:
                lane.at_us, lane.tries, lane.row = at_us, tries, 0
        return first_in_lanes

    def _delete(self, name: _Name, lane: _LaneChanges, number: int) -> int | bytes:
        message = lane.messages.pop(number)
        if isinstance(message, int):
            self._deleted.append(message)
            lane.stored -= 1
            if message == lane.row:
                lane.row = 0
        if not lane.stored and not lane.messages:
            del self._lanes[name]
        return message

    def store(self, *, or_roll_back: bool) -> int:
        """Writes all that has changed; returns about how many pages that was."""
        db = self._db
        if self._deleted:
            db.execute("DELETE FROM owed WHERE row IN (SELECT value FROM json_each(?))", (json.dumps(self._deleted),))
        rows: list[Any] = []
        moved: list[tuple[object, ...]] = []
        for name, lane in self._lanes.items():
            at_us = None if lane.row or lane.stored else lane.at_us
            for number, message in lane.messages.items():
                if not isinstance(message, int):
                    rows += (lane.shard, *name, number, at_us, lane.tries, message)
                    at_us = None
            if lane.stored and not lane.row:
                moved.append((*name, lane.at_us, lane.tries))
        columns = "owed(shard, lane, stream, name, number, at_us, tries, call)"
        insert_many(db, columns, 8, rows, or_roll_back=or_roll_back)
        place(db, moved)
        columns = "refused(shard, sender, target, number, call, refusal, time_us)"
        insert_many(db, columns, 7, self._refused, or_roll_back=or_roll_back)
        size_bytes = sum(map(len, rows[7::8])) + sum(map(len, self._refused[4::7])) + sum(map(len, self._refused[5::7]))
        return 2 * (len(self._deleted) + len(moved)) + len(rows) // 4 + len(self._refused) // 7 + size_bytes // 3500


def _settled(stream: str, settles: Settlement) -> tuple[_Name, int]:
    """Returns the lane or reminder that the stream settles, and the number of the message there."""
    sender, number, name = settles.sender, settles.number, settles.name
    return ((1, sender, stream) if name is None else (0, sender, name)), number


def place(db: sqlite3.Connection, lanes: Sequence[tuple[object, ...]]) -> None:
    """Puts lanes' times and tries, which follow the three parts of their names, into their first rows."""
    for _, statement, parameters in look_up(_PLACE, lanes):
        db.execute(statement, parameters)


def retry_refused(db: sqlite3.Connection, id: int) -> bool:
    """Puts a refused call back into its lane. A reminder has no number there: it gets one that no message has."""
    refused = db.execute("SELECT sender, target, time_us FROM refused WHERE id = ?", (id,)).fetchone()
    if refused is None:
        return False
    sender, target, time_us = refused
    first = db.execute(
        """SELECT row, at_us FROM owed WHERE lane = 1 AND stream = ? AND name = ? ORDER BY number LIMIT 1""",
        (sender, target),
    ).fetchone()
    if first is not None:
        db.execute("UPDATE owed SET at_us = NULL WHERE row = ?", first[:1])
        time_us = min(time_us, first[1])
    db.execute(
        """INSERT INTO owed(shard, lane, stream, name, number, tries, call)
            SELECT shard, 1, sender, target, coalesce(number, -id), 0, call FROM refused WHERE id = ?""",
        (id,),
    )
    place(db, [(1, sender, target, time_us, 0)])
    return drop_refused(db, id)


def drop_refused(db: sqlite3.Connection, id: int) -> bool:
    return db.execute("DELETE FROM refused WHERE id = ?", (id,)).rowcount > 0
