"""Copies the rows of entities whose events retention has removed, after an operator has run ``carry-over``.

Retention leaves a *start* in an entity's stream: the deletion or the stored state before which events are gone. When
the version reaches such a start, it replaces the entity's rows with those of the *source*, which the operator has
chosen. All other entities get their rows from their events.

For example, the journal has the records 5 (the start), 6 and 7, and the source's row includes 1 to 6. ``TAKEN_OVER``
then notes 6, and only 7 is applied. A table with a row for each version needs no such note, because it copies only the
rows before the start.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.errors import JournalError
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.reading.identity import is_journal
from actorkit.journal.records import STORED_STATE_TYPE
from actorkit.persistence.extension.stream_starts import Deleted
from actorkit.projection.database.kept import CURSOR, LETTER, TAKEN_OVER, WAITING, upsert
from actorkit.projection.database.names import versioned_name
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.records import read_versions
from actorkit.projection.database.versions import EVENTS_REMOVED, Version, numbered
from actorkit.projection.logs.cursors import BrokenLog
from actorkit.projection.logs.reading import check_cursors, heads_of
from actorkit.projection.rows.columns import Columns
from actorkit.projection.rows.row_store import RowStore
from actorkit.sharding.retention.removed_events import RemovedEvents, Trimmed, read_removed, trimmed

_PAGE_EVENTS: Final = 1_000


class JournalUnread(JournalError):
    """The journal has failed, or the source has changed. No event is at fault, so the whole batch is repeated."""


class _Source(NamedTuple):
    """What the source has of some entities of one shard, at one moment."""

    table: str
    columns: list[str]
    position: int
    rows: dict[str, list[dict[str, Any]]]
    """By id."""
    letters: dict[str, int]
    """The sequence of each entity's dead letter, by stream."""


class CarriedRows:
    """Copies rows for one version of a ``Table`` of events."""

    def __init__(
        self,
        store: Store,
        progress: Progress,
        columns: Columns,
        last_removed: Callable[[str, RemovedEvents], int],
        *,
        deletes_rows: bool,
    ) -> None:
        self._starts = {STORED_STATE_TYPE}
        if not deletes_rows:
            self._starts.add(Deleted.event_name)
        self._store = store
        self._progress = progress
        self._columns = columns
        self._last_removed = last_removed
        self._rows = RowStore(columns, progress.engine.dialect)

    async def position_of_source(self, db: AsyncConnection, own: Version, shard: int) -> int:
        """Returns how far the source has read a shard, or 0 if it has read another history than the journal has now."""
        source = numbered(await db.run_sync(read_versions, own.name), own.carried_from)
        if source is None or source.stopped not in ("", EVENTS_REMOVED) or not is_journal(self._store, source.journal):
            return 0
        cursor = (await self._progress.of_version(source.version).cursors(db, source)).get(shard)
        if cursor is None or cursor.position > (await heads_of(self._store, [shard])).get(shard, 0):
            return 0
        try:
            await check_cursors(self._store, {shard: cursor})
        except BrokenLog:
            return 0
        return cursor.position

    async def take_over(
        self, db: AsyncConnection, own: Version, by_id: Mapping[str, list[Recorded]]
    ) -> dict[str, list[Recorded]]:
        """Copies the rows that a batch cannot compute. Returns the events that remain to be applied, by id."""
        included: dict[str, int] = {}
        if own.has_copied_rows:
            included = await self._notes(db, own.version, [records[0].stream for records in by_id.values()])
            starts = [each for records in by_id.values() for each in records if each.type in self._starts]
            starts = [each for each in starts if each.sequence > included.get(each.stream, 0)]
            starts = [each for each in starts if own.carried.covers(each.shard, each.position)]
            try:
                by_shard: dict[int, dict[str, Trimmed]] = defaultdict(dict)
                for each in await trimmed(self._store, starts):
                    by_shard[each.deletion.shard][each.deletion.stream.partition("/")[2]] = each
                for shard, some in by_shard.items():
                    included |= await self._copy(db, own, shard, some)
            except JournalError as error:
                raise JournalUnread(str(error)) from error
        remaining: dict[str, list[Recorded]] = {}
        for id, records in by_id.items():
            last = included.get(records[0].stream, 0)
            left = [each for each in records if each.sequence > last and each.type != STORED_STATE_TYPE]
            if left:
                remaining[id] = left
        return remaining

    async def _notes(self, db: AsyncConnection, version: int, streams: Sequence[str]) -> dict[str, int]:
        notes = sa.select(TAKEN_OVER).filter_by(name=self._progress.name, version=version)
        found = await db.execute(notes.where(TAKEN_OVER.c.stream.in_([each.encode() for each in streams])))
        return {row.stream.decode(): row.sequence for row in found}

    async def _copy(
        self, db: AsyncConnection, own: Version, shard: int, lacking: Mapping[str, Trimmed]
    ) -> dict[str, int]:
        """Replaces the rows of some entities of one shard, by id. Returns the last sequence that each copy includes."""
        starts = {id: each.deletion for id, each in lacking.items()}
        streams = [each.stream for each in starts.values()]
        type = streams[0].partition("/")[0]
        source = None
        if await self.position_of_source(db, own, shard):
            source = await self._read_source(db, own.carried_from, shard, starts)
        note = (await read_removed(self._store, type, [shard]))[shard]
        last_removed = self._last_removed(type, note)
        copied_by_source = await self._notes(db, own.carried_from, streams)
        rows: dict[str, list[dict[str, Any]]] = {}
        included: dict[str, int] = {}
        for id, (start, may_have_later_events) in lacking.items():
            if source is None or not await self._has_all_before(source, start, note, last_removed):
                if own.accepted.covers(shard, start.position) or (note.covers(start) and not last_removed):
                    continue
                raise _not_copied(f"version {own.carried_from} lacks some of them too")
            rows[id] = self._converted(source, source.rows[id])
            included[start.stream] = start.sequence - 1
            if self._columns.version is None and source.position >= start.position:
                last = await self._last_included(source, start, may_have_later_events=may_have_later_events)
                included[start.stream] = max(last, copied_by_source.get(start.stream, 0))
        await self._rows.delete(db, rows)
        if any(rows.values()):
            await self._rows.upsert(db, [row for some in rows.values() for row in some])
        notes = [
            {"name": own.name, "version": own.version, "stream": start.stream.encode(), "sequence": last}
            for start in starts.values()
            if (last := included.get(start.stream, 0)) > start.sequence
        ]
        if notes:
            await db.execute(upsert(db.dialect.name, TAKEN_OVER), notes)
        return included

    async def _has_all_before(self, source: _Source, start: Recorded, note: RemovedEvents, last_removed: int) -> bool:
        if source.letters.get(start.stream, sys.maxsize) < start.sequence:
            return False
        if source.position >= start.position:
            return True
        # The source has ended before the start was stored. A removal that is under way has not noted all events yet.
        first = await self._store.read_stream(start.stream, after=0, limit=1)
        return note.covers(start) and source.position >= last_removed and first[0].sequence >= start.sequence

    async def _read_source(
        self, db: AsyncConnection, version: int, shard: int, starts: Mapping[str, Recorded]
    ) -> _Source:
        """Reads the rows and their position in one statement, because the source may be running."""
        columns = self._columns
        key = columns.key.name
        name = versioned_name(db.dialect.name, self._progress.name, version)
        stored = [each["name"] for each in await db.run_sync(lambda db: sa.inspect(db).get_columns(name))]
        if not set(columns.key_names) <= set(stored):
            raise _not_copied(f"{name} has other keys")
        table = sa.table(
            name, *(sa.column(each.name, each.type) for each in columns.sql.columns if each.name in stored)
        )
        cursor = (
            sa.select(CURSOR.c.position).filter_by(name=self._progress.name, version=version, shard=shard).subquery()
        )
        query = sa.select(cursor, table).select_from(cursor.outerjoin(table, table.c[key].in_(starts)))
        streams = [each.stream for each in starts.values()]
        letters = await self._letters(db, version, streams)
        found = (await db.execute(query)).all()
        if not found or letters != await self._letters(db, version, streams):
            raise JournalUnread(f"{name} has changed while its rows were read.")
        source = _Source(name, stored, found[0][0], defaultdict(list), letters)
        for values in found:
            row = dict(zip(table.c.keys(), values[1:], strict=True))
            id = row[key]
            if id is not None and (columns.version is None or row[columns.version.name] < starts[id].sequence):
                source.rows[id].append(row)
        return source

    async def _letters(self, db: AsyncConnection, version: int, streams: Sequence[str]) -> dict[str, int]:
        query = sa.select(LETTER.c.stream, sa.func.min(LETTER.c.sequence)).group_by(LETTER.c.stream)
        query = query.where(LETTER.c.name == self._progress.name, LETTER.c.version == version)
        query = query.where(LETTER.c.state.in_(WAITING), LETTER.c.stream.in_([each.encode() for each in streams]))
        return {stream.decode(): sequence for stream, sequence in await db.execute(query)}

    def _converted(self, source: _Source, rows: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
        """Returns the rows to store. A column that the source lacks gets its default."""
        if not rows:
            return []
        columns = self._columns
        added = [each.name for each in columns.sql.columns if each.name not in source.columns]
        removed = [name for name in source.columns if name not in columns.sql.columns]
        if len({row[columns.key_names[-1]] for row in rows}) < len(rows):
            raise _not_copied(f"{source.table} has other keys")
        if added and removed:
            raise _not_copied(f"{', '.join(removed)} of {source.table} may have been renamed to {', '.join(added)}")
        try:
            defaults = columns.to_sql(columns.row(**{name: rows[0][name] for name in columns.key_names}))
            return [columns.to_sql(columns.of_sql(defaults | row)) for row in rows]
        except (TypeError, ValueError, msgspec.ValidationError) as error:
            raise _not_copied(f"a value of {source.table} does not fit: {str(error).rstrip('.')}") from error

    async def _last_included(self, source: _Source, start: Recorded, *, may_have_later_events: bool) -> int:
        letter = source.letters.get(start.stream, sys.maxsize)
        if letter == start.sequence:
            return start.sequence - 1
        last = start.sequence
        while may_have_later_events and (
            page := await self._store.read_stream(start.stream, after=last, limit=_PAGE_EVENTS)
        ):
            for record in page:
                if record.position > source.position or record.sequence >= letter:
                    return last
                last = record.sequence
        return last


def _not_copied(why: str) -> ValueError:
    return ValueError(
        f"Retention has removed this entity's events, and its rows cannot be carried over: {why}. Correct the table, "
        "or insert the rows yourself and drop this dead letter."
    )
