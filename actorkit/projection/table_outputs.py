"""The outputs of a ``Table``: one row or child rows of events, and the rows of a state."""

import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import date, datetime
from typing import Any, Final
from uuid import UUID

from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit._util.slices import TimeSlice
from actorkit.errors import DeclarationError, JournalCorrupt, JournalError
from actorkit.journal.protocols import Recorded, Store
from actorkit.journal.records import DELETED_TYPE
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.versions import Version
from actorkit.projection.events import FailedEvent, Sources
from actorkit.projection.outputs import Output, by_stream, failure_of
from actorkit.projection.rows.carried_rows import CarriedRows, JournalUnread
from actorkit.projection.rows.children import Call, fold_children, slices_of
from actorkit.projection.rows.columns import Columns, is_text
from actorkit.projection.rows.fold import fold
from actorkit.projection.rows.row_store import ChildStore, RowStore
from actorkit.projection.rows.states import EntityRows, Remembered, States
from actorkit.projection.table import Table, deletes_rows

_ROWS_AT_ONCE: Final = 5_000
_EXACT: Final = frozenset({str, int, float, bool, bytes, type(None), date, datetime, UUID})
_REST_PER_WORK: Final = 19
_REST_MAX_S: Final = 1.0
"""A large state is turned into rows for a twentieth of the time, but at least once a second."""


class Rows(Output):
    """The rows of a ``Table``. Those of many entities are read, changed and stored together."""

    has_rows = names_indexes = True

    def __init__(self, table: type[Table], dialect: str) -> None:
        self._table = table
        self._dialect = dialect
        self.deletes_rows = deletes_rows(table)
        sources = Sources(table, table.handlers, () if table.entity is None else (table.entity,))
        super().__init__(table.table_name, table.table_version, sources, {})
        if table.__child_key__ is not None:
            self.parent_key = table.key_name
        self.store_as_json(())
        if len(self.sources.types) > 1:
            names = " and ".join(sorted(self.sources.types))
            raise DeclarationError(
                f"{table.__qualname__} has one row per entity, but its events belong to several types: {names}. Choose "
                f"one, as in class {table.__qualname__}(Table, entity=...), or make it a Projection."
            )

    def use_version(self, version: int) -> None:
        super().use_version(version)
        self.store_as_json(())

    def open(self, store: Store, progress: Progress, stored: Version) -> None:
        super().open(store, progress, stored)
        self.carried_rows = CarriedRows(
            store, progress, self.columns, self.last_removed, deletes_rows=self.deletes_rows
        )
        self.sources.want_stored_states()

    def store_as_json(self, columns: Collection[str]) -> None:
        self.columns = Columns(self._table, self._dialect, columns, self.version)
        self.tables, self.convertible = {self.name: self.columns.sql}, self.columns.convertible
        self._store: RowStore | None = None

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        assert db is not None
        by_id, failures = self._by_id(records)
        await self._take_bisecting(db, by_id, failures)
        return failures

    async def take_or_raise(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        assert db is not None
        by_id, failures = self._by_id(records)
        if by_id:
            await self._take(db, by_id, failures)
        return failures

    def _by_id(self, records: Sequence[Recorded]) -> tuple[dict[str, list[Recorded]], dict[str, FailedEvent]]:
        """Returns the records to apply for each entity, and the failures of those whose ids cannot be stored."""
        by_id = {stream.partition("/")[2]: some for stream, some in by_stream(records).items()}
        failures: dict[str, FailedEvent] = {}
        for id in [id for id in by_id if not is_text(id)]:
            first = by_id.pop(id)[0]
            failures[first.stream] = FailedEvent(
                first, ValueError(f"The entity id {id!r} contains characters that the database cannot store.")
            )
        return by_id, failures

    async def _take_bisecting(
        self, db: AsyncConnection, by_id: Mapping[str, list[Recorded]], failures: dict[str, FailedEvent]
    ) -> None:
        """If a row cannot be read or the database rejects one, halves the batch until the event is found."""
        failed: dict[str, FailedEvent] = {}
        error = await failure_of(db, self.tables.values(), lambda: self._take(db, by_id, failed)) if by_id else None
        if error is None:
            failures |= failed
            return
        if isinstance(error, JournalUnread):
            raise error
        items = list(by_id.items())
        if len(items) > 1:
            for half in (items[: len(items) // 2], items[len(items) // 2 :]):
                await self._take_bisecting(db, dict(half), failures)
            return
        [(id, records)] = items
        if len(records) == 1 or self.sources.follows_state:
            failures[records[0].stream] = FailedEvent(records[-1], error)
            return
        for some in (records[: len(records) // 2], records[len(records) // 2 :]):
            if records[0].stream not in failures:
                await self._take_bisecting(db, {id: some}, failures)

    async def _take(
        self, db: AsyncConnection, by_id: Mapping[str, list[Recorded]], failures: dict[str, FailedEvent]
    ) -> None:
        if self.carried_rows is not None:
            by_id = await self.carried_rows.take_over(db, self.stored, by_id)
        store = self._store = self._store or RowStore(self.columns, db.dialect)
        before = await store.newest(db, by_id)
        rows: list[dict[str, Any]] = []
        deleted: list[str] = []
        time_slice = TimeSlice()
        for id, records in by_id.items():
            await time_slice.next_item()
            made, is_deleted, failure = fold(self.columns, self.sources, id, records, before.get(id))
            rows += made
            if is_deleted:
                deleted.append(id)
            if failure is not None:
                failures[failure.record.stream] = failure
        if deleted:
            await store.delete(db, deleted)
        if rows:
            await store.upsert(db, rows)


class ChildRows(Rows):
    """The rows of a ``Table`` with a child key. Every error is raised, so bisecting finds its event."""

    def store_as_json(self, columns: Collection[str]) -> None:
        super().store_as_json(columns)
        self._children: ChildStore | None = None

    async def _take(
        self, db: AsyncConnection, by_id: Mapping[str, list[Recorded]], failures: dict[str, FailedEvent]
    ) -> None:
        if self.carried_rows is not None:
            by_id = await self.carried_rows.take_over(db, self.stored, by_id)
        for calls in slices_of(self.columns, self.sources, by_id):
            await self._apply(db, calls)

    async def _apply(self, db: AsyncConnection, calls: Mapping[str, list[Call]]) -> None:
        store = self._children = self._children or ChildStore(self.columns, db.dialect)
        columns = self.columns
        key, child_key = columns.key_names
        named = {(id, call.child) for id, some in calls.items() for call in some if call.child is not None}
        before: dict[str, dict[Any, dict[str, Any]]] = defaultdict(dict)
        for row in await store.named(db, list(named)):
            before[row[key]][row[child_key]] = row
        changed: dict[tuple[str, Any], dict[str, Any] | None] = {}
        time_slice = TimeSlice()
        for id, some in calls.items():
            await time_slice.next_item()
            after = fold_children(columns, id, some, before[id])
            changed |= {(id, child): after.get(child) for child in before[id] | after}
            for_all = [call for call in some if call.child is None]
            if for_all and for_all[0].function is not None:
                async for page in store.pages(db, id):
                    others = {row[child_key]: row for row in page if (id, row[child_key]) not in named}
                    after = fold_children(columns, id, for_all, others)
                    await store.change(db, {(id, child): after.get(child) for child in others})
        if cleared := [id for id, some in calls.items() if any(call.function is None for call in some)]:
            await store.delete(db, cleared)
        await store.change(db, changed)


class StateRows(Rows):
    """The rows of a ``Table`` that follows the state. It writes only those that differ from the remembered ones."""

    def open(self, store: Store, progress: Progress, stored: Version) -> None:
        Output.open(self, store, progress, stored)
        (entity_type,) = self.sources.types.values()
        self._states = States(store, entity_type)
        dialect = progress.engine.dialect
        self._rows = ChildStore(self.columns, dialect) if self.parent_key else RowStore(self.columns, dialect)

    async def read_ahead(self, records: Sequence[Recorded]) -> None:
        await self._states.load(by_stream([*filter(self.sources.wants, records)]))

    async def drop_state(self, db: AsyncConnection, stream: str) -> None:
        self._states.take(stream)
        await self._rows.delete(db, filter(is_text, [stream.partition("/")[2]]))

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        failures = await super().take(db, records)
        for stream in failures:
            self._states.take(stream)  # The database may have rejected the remembered rows.
        return failures

    async def _take(
        self, db: AsyncConnection, by_id: Mapping[str, list[Recorded]], failures: dict[str, FailedEvent]
    ) -> None:
        cleared: list[str] = []
        changed: dict[tuple[str, Any], dict[str, Any] | None] = {}
        slowest_s = 0.0
        for id, records in by_id.items():
            last = records[-1]
            began_s = time.process_time()
            entity = self._states.take(last.stream)
            try:
                rows = await self._states.rows_after(self.columns, entity, records)
            except Exception as error:
                if isinstance(error, JournalError) and not isinstance(error, JournalCorrupt):
                    raise JournalUnread(str(error)) from error
                failures[last.stream] = FailedEvent(last, error)
                continue
            if rows is None:
                continue
            before = _stored_rows(entity, records)
            if before is None:
                before = {}
                if self.parent_key or not rows:
                    cleared.append(id)
            changed |= {(id, child): None for child in before.keys() - rows.keys()}
            changed |= {(id, child): row for child, row in rows.items() if _differs(row, before.get(child))}
            entity.rows = rows
            entity.rows_at = last.sequence
            self._states.put(last.stream, entity)
            slowest_s = max(slowest_s, time.process_time() - began_s)
            if len(changed) >= _ROWS_AT_ONCE:
                await self._write(db, cleared, changed)
        await self._write(db, cleared, changed)
        self.rest_s = min(slowest_s * _REST_PER_WORK, _REST_MAX_S)

    async def _write(
        self, db: AsyncConnection, cleared: list[str], changed: dict[tuple[str, Any], dict[str, Any] | None]
    ) -> None:
        if cleared:
            await self._rows.delete(db, cleared)
        await self._rows.change(db, changed)
        cleared.clear()
        changed.clear()


def _stored_rows(entity: Remembered, records: Sequence[Recorded]) -> EntityRows | None:
    """Returns the rows that the database has, if this process has made them. Another version may apply a deletion."""
    if entity.rows_at != records[0].sequence - 1 or records[0].type == DELETED_TYPE:
        return None
    return entity.rows


def _differs(row: dict[str, Any], before: dict[str, Any] | None) -> bool:
    """``True == 1`` and ``1.5 == 1.50``, but a column of JSON or of decimals tells them apart."""
    if row != before:
        return True
    return not _EXACT.issuperset(map(type, row.values())) and repr(row) != repr(before)
