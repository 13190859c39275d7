"""Outputs (a shell): with events, projections change rows, run SQL, or tell others.

One event that goes wrong stops its entity alone: later ones of it are left out, and all others are taken.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Awaitable, Mapping, Sequence
from typing import Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.errors import ConfigurationError, DeclarationError
from actorkit.journal.protocols import Recorded
from actorkit.projection.columns import Columns, is_text
from actorkit.projection.events import Sources
from actorkit.projection.kept import STATE, is_passing, upsert
from actorkit.projection.projection import AtLeastOnce, Projection
from actorkit.projection.table import Table

__all__ = ["FailedEvent", "Output", "is_ended", "output_of"]


class FailedEvent(NamedTuple):
    """The first event of an entity that could not be taken, and why."""

    record: Recorded
    error: Exception


class Output(ABC):
    """One version of a projection, whatever kind it is."""

    telling: AtLeastOnce | None = None
    """Set: it changes nothing in the database. It gets no connection, and may be given the same events again."""

    def __init__(self, name: str, version: int, sources: Sources, tables: Mapping[str, sa.Table]) -> None:
        """``tables`` is by the name under which they are shown."""
        self.name = name
        self.version = version
        self.sources = sources
        self.tables = tables

    @abstractmethod
    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        """Takes events in their order; returns by entity where it had to stop.

        Raises what ``is_passing``: then nothing was taken.
        """


def output_of(
    declared: type[Table] | Projection | AtLeastOnce, dialect: str, *, at_once: int, patience_s: float
) -> Output:
    """``dialect`` is the database's; the last two are for ``AtLeastOnce``.

    Raises ``ConfigurationError`` for anything else.
    """
    if isinstance(declared, type) and issubclass(declared, Table):
        return _Rows(declared, dialect)
    if isinstance(declared, Projection):
        return _Statements(declared)
    if isinstance(declared, AtLeastOnce):
        return _Recipient(declared, at_once, patience_s)
    raise ConfigurationError(
        f"{declared!r} cannot be filled: give the class of a Table, or an instance of a Projection or AtLeastOnce"
    )


def is_ended() -> bool:
    """True if this task is being cancelled, and not only something that it waits for."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


async def _called(work: Awaitable[None]) -> None:
    try:
        await work
    except asyncio.CancelledError as error:
        if is_ended():
            raise
        raise RuntimeError("what it waited for was cancelled") from error


def _by_stream(records: Sequence[Recorded]) -> dict[str, list[Recorded]]:
    by_stream: dict[str, list[Recorded]] = defaultdict(list)
    for record in records:
        by_stream[record.stream].append(record)
    return by_stream


class _Rows(Output):
    """Rows of a ``Table``: those of many entities are read, changed and stored together."""

    def __init__(self, table: type[Table], dialect: str) -> None:
        self._table = table
        self._columns = Columns(table, dialect)
        sql, key, version = self._columns.sql, self._columns.key, self._columns.version
        wanted = key.in_(sa.bindparam("ids"))
        if version is not None:
            wanted = sa.tuple_(key, version).in_(sa.select(key, sa.func.max(version)).where(wanted).group_by(key))
        self._read_newest, self._store = sa.select(sql).where(wanted), upsert(dialect, sql)
        sources = Sources(table, table.handlers, () if table.entity is None else (table.entity,))
        super().__init__(table.table_name, table.table_version, sources, {table.table_name: self._columns.sql})
        if len(self.sources.types) > 1:
            names = " and ".join(sorted(self.sources.types))
            raise DeclarationError(
                f"{table.__qualname__} has a row for each entity, and its events are those of {names}: say whose are "
                f"meant, as in class {table.__qualname__}(Table, entity=...), or make it a Projection"
            )

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        assert db is not None
        by_id = {stream.partition("/")[2]: some for stream, some in _by_stream(records).items()}
        failures: dict[str, FailedEvent] = {}
        for id in [id for id in by_id if not is_text(id)]:
            first = by_id.pop(id)[0]
            failures[first.stream] = FailedEvent(first, ValueError(f"{id!r} is no text that a database keeps"))
        found = await db.execute(self._read_newest, {"ids": list(by_id)})
        names = list(found.keys())
        before = {
            row[self._table.key_name]: row for row in (dict(zip(names, each, strict=True)) for each in found.all())
        }
        rows: dict[str, list[dict[str, Any]]] = {}
        for id, some in by_id.items():
            rows[id], failure = self._made(id, some, before.get(id))
            if failure is not None:
                failures[failure.record.stream] = failure
        try:
            await self._upsert(db, [row for some in rows.values() for row in some])
        except Exception as error:
            if is_passing(error):
                raise
            # The database refuses one of them, and has to be asked which.
            for id, mine in rows.items():
                try:
                    await self._upsert(db, mine)
                except Exception as error:
                    if is_passing(error):
                        raise
                    first = by_id[id][0]
                    failures[first.stream] = FailedEvent(first, error)
        return failures

    async def _upsert(self, db: AsyncConnection, rows: list[dict[str, Any]]) -> None:
        if rows:
            async with db.begin_nested():
                await db.execute(self._store, rows)

    def _made(
        self, id: str, records: Sequence[Recorded], before: Any
    ) -> tuple[list[dict[str, Any]], FailedEvent | None]:
        """The rows after as many of these events as there are until one fails, and that one."""
        version, failure, checks = self._table.version_name, None, False
        has_moments = bool(self._columns.moments)
        while records:
            taken, is_changed = 0, False
            rows: list[dict[str, Any]] = []
            try:
                row = self._table(**{self._table.key_name: id}) if before is None else self._columns.of_sql(before)
                for record in records:
                    if (found := self.sources.read(record)) is not None:
                        function, arguments = found
                        function(row, *arguments)
                        if has_moments:
                            self._columns.in_utc(row)
                        is_changed = True
                        if version is not None:
                            setattr(row, version, record.sequence)
                        if version is not None or checks:
                            rows.append(self._columns.to_sql(row))
                    taken += 1
                if version is not None:
                    return rows, failure
                return [self._columns.to_sql(row)] if is_changed else [], failure
            except Exception as error:  # noqa: BLE001 - whatever the table's method raises
                if taken == len(records) and not checks:
                    # The row cannot be stored. Which event has made it so is looked for only now.
                    checks = True
                    continue
                taken = min(taken, len(records) - 1)
                failure = FailedEvent(records[taken], error)
                # What it has changed before it failed does not count.
                records = records[:taken]
        return [], failure


class _Statements(Output):
    """Runs the methods of a ``Projection``."""

    def __init__(self, projection: Projection) -> None:
        sources = Sources(type(projection), projection.handlers, projection.entities)
        super().__init__(projection.projection_name, projection.projection_version, sources, projection.tables)
        self._projection = projection

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        assert db is not None
        # All nodes may change the same rows, in any order: one after the other, they cannot wait for each other.
        mine = STATE.c.name == self.name, STATE.c.version == self.version
        await db.execute(sa.select(STATE.c.state).where(*mine).with_for_update())
        try:
            async with db.begin_nested():
                for record in records:
                    await self._handle(db, record)
        except Exception as error:
            if is_passing(error):
                raise
        else:
            return {}
        # One of them went wrong, and has to be told from the others.
        failures: dict[str, FailedEvent] = {}
        for record in records:
            if record.stream not in failures:
                try:
                    async with db.begin_nested():
                        await self._handle(db, record)
                except Exception as error:
                    if is_passing(error):
                        raise
                    failures[record.stream] = FailedEvent(record, error)
        return failures

    async def _handle(self, db: AsyncConnection, record: Recorded) -> None:
        if (found := self.sources.read(record)) is not None:
            function, arguments = found
            await _called(function(self._projection, *arguments, db))


class _Recipient(Output):
    """The output of an ``AtLeastOnce``: tells several entities' events at once, and each entity's in order."""

    def __init__(self, telling: AtLeastOnce, at_once: int, patience_s: float) -> None:
        sources = Sources(type(telling), telling.handlers, telling.entities)
        # Whatever release a node has, it goes on where others have got to.
        super().__init__(telling.projection_name, 1, sources, {})
        self.telling = telling
        self._patience_s = patience_s
        self._at_once = at_once

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        # A bound for each call: nobody waits for those that are tried again beside it.
        slots = asyncio.Semaphore(self._at_once)
        told = await asyncio.gather(*(self._tell(some, slots) for some in _by_stream(records).values()))
        return {failure.record.stream: failure for failure in told if failure is not None}

    async def _tell(self, records: Sequence[Recorded], slots: asyncio.Semaphore) -> FailedEvent | None:
        async with slots:
            for record in records:
                try:
                    if (found := self.sources.read(record)) is not None:
                        function, arguments = found
                        async with asyncio.timeout(self._patience_s):
                            await _called(function(self.telling, *arguments))
                except Exception as error:  # noqa: BLE001 - whatever telling raises
                    return FailedEvent(record, error)
        return None
