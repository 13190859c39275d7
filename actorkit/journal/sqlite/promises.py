"""The promises of transactions in SQLite. See ``Promises`` in ``actorkit.journal.parts``."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Sequence
from itertools import starmap
from typing import TYPE_CHECKING, Final

from actorkit.journal.records import Append, Promise
from actorkit.journal.sqlite.statements import insert_many, look_up

if TYPE_CHECKING:
    # The append process imports this module, and does not need the following.
    from actorkit.journal.sqlite.database import SqliteDatabase


_READ: Final = """SELECT shard, 0, stream, body FROM promise
    WHERE shard IN (SELECT value FROM json_each(?)) AND (shard, stream) > (?, ?) ORDER BY shard, stream LIMIT ?"""

_DELETE: Final = """WITH wanted(n, shard, stream) AS (VALUES {wanted})
    DELETE FROM promise WHERE row IN (SELECT row FROM wanted CROSS JOIN promise USING (shard, stream))"""


class SqlitePromises:
    """The ``Promises`` of a SQLite store."""

    def __init__(self, database: SqliteDatabase) -> None:
        self._database = database

    async def read_promises(self, shards: Sequence[int], *, after: tuple[int, str], limit: int) -> list[Promise]:
        rows = await self._database.read(_READ, (json.dumps(list(shards)), *after, max(limit, 0)))
        return list(starmap(Promise, rows))


def store_promises(db: sqlite3.Connection, appends: Iterable[Append], *, or_roll_back: bool) -> int:
    """Add and delete the promises of these stored appends. Return an estimate of the pages that this writes."""
    bodies: dict[tuple[int, str], bytes | None] = {}
    for append in appends:
        if append.fulfils:
            bodies[append.shard, append.stream] = None
        for promise in append.promises:
            bodies[promise.shard, promise.stream] = promise.body
    for _, statement, parameters in look_up(_DELETE, list(bodies)):
        db.execute(statement, parameters)
    values = [value for key, body in bodies.items() if body is not None for value in (*key, body)]
    insert_many(db, "promise(shard, stream, body)", 3, values, or_roll_back=or_roll_back)
    return 4 + sum(200 + len(body or b"") for body in bodies.values()) // 2000
