"""The outputs of a ``Projection`` and of a sink, and the choice of the output for a declaration."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Any, NamedTuple, Protocol, runtime_checkable

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.errors import ConfigurationError
from actorkit.journal.protocols import Recorded
from actorkit.persistence.state import State
from actorkit.projection.database.isolation import Isolation
from actorkit.projection.database.kept import STATE
from actorkit.projection.database.postgres_names import RUNNING
from actorkit.projection.events import FailedEvent, Sources
from actorkit.projection.outputs import Output, failure_of, is_ended
from actorkit.projection.projection import AtLeastOnce, Projection, check_name, tables_in
from actorkit.projection.settings import ProjectionSettings
from actorkit.projection.table import Table
from actorkit.projection.table_outputs import ChildRows, Rows, StateRows
from actorkit.transactions.shares import transaction_id


@runtime_checkable
class _HasOutput(Protocol):
    """A sink that brings its own output, as the one for Kafka does."""

    def make_output(self, settings: ProjectionSettings) -> Output: ...


def output_of(declared: type[Table] | Projection | AtLeastOnce, dialect: str, settings: ProjectionSettings) -> Output:
    """Raises ``ConfigurationError`` for anything that is not a projection."""
    if isinstance(declared, type) and issubclass(declared, Table):
        if any(issubclass(each, State) for each in declared.handlers):
            return StateRows(declared, dialect)
        return Rows(declared, dialect) if declared.__child_key__ is None else ChildRows(declared, dialect)
    if isinstance(declared, Projection):
        return _Statements(declared, dialect)
    if isinstance(declared, AtLeastOnce):
        check_name(declared)
    if isinstance(declared, _HasOutput):
        return declared.make_output(settings)
    if isinstance(declared, AtLeastOnce):
        return _Recipient(declared, settings.tell_timeout_s)
    raise ConfigurationError(
        f"{declared!r} is not a projection. Give a Table class, or an instance of a Projection or AtLeastOnce."
    )


async def _called(work: Awaitable[None]) -> None:
    try:
        await work
    except asyncio.CancelledError as error:
        if is_ended():
            raise
        raise RuntimeError("The handler awaited something that was cancelled.") from error


class _Call(NamedTuple):
    record: Recorded
    """The event, or the first of a list."""
    function: Callable[..., Any]
    arguments: tuple[Any, ...]


class _Statements(Output):
    """Runs the methods of a ``Projection``."""

    def __init__(self, projection: Projection, dialect: str) -> None:
        sources = Sources(type(projection), projection.handlers, projection.entities)
        super().__init__(projection.projection_name, projection.projection_version, sources, {})
        self._projection = projection
        self._dialect = dialect
        self.use_version(self.version)
        self.ordered = projection.projection_ordered
        self._take_lists = {handler.function for handler in projection.handlers.values() if handler.many}

    def use_version(self, version: int) -> None:
        super().use_version(version)
        self.tables = tables_in(self._projection, version, self._dialect)
        declared = self._projection.tables
        names = {declared[view].name: table.name for view, table in self.tables.items()}
        self.renamed = {old: new for old, new in names.items() if old != new}

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        assert db is not None
        # All nodes may change the same rows, in any order: one after the other, they cannot wait for each other.
        mine = STATE.c.name == self.name, STATE.c.version == self.version
        # The lock also delays a switch to another version until the commit.
        is_shown = await db.scalar(sa.select(STATE.c.shown).where(*mine).with_for_update())
        if not records:
            return {}
        await db.execution_options(**{RUNNING: (self.name, self.version)})
        if is_shown:
            return await self._take(db, records, None)
        info = db.info
        isolation = await db.run_sync(Isolation, self.name, self.version, self.tables)
        info[Isolation] = isolation
        try:
            failures = await self._take(db, records, isolation)
        finally:
            info.pop(Isolation, None)
        await db.run_sync(isolation.end)
        return failures

    async def _take(
        self, db: AsyncConnection, records: Sequence[Recorded], isolation: Isolation | None
    ) -> dict[str, FailedEvent]:
        failures: dict[str, FailedEvent] = {}
        if await self._try(db, records, isolation) is None:
            return failures
        for _, group in groupby(records, lambda record: (self.ordered and transaction_id(record)) or object()):
            together = list(group)
            if together[0].stream not in failures and (failure := await self._try(db, together, isolation)) is not None:
                failures[failure.record.stream] = failure
                if self.ordered:
                    break
        return failures

    async def _try(
        self, db: AsyncConnection, records: Sequence[Recorded], isolation: Isolation | None
    ) -> FailedEvent | None:
        """Handles all of these events or none. A deferred constraint that fails counts against the last one."""
        record = records[0]

        async def handle() -> None:
            nonlocal record
            calls: list[_Call] = []
            for record in records:
                if (found := self.sources.read(record)) is not None:
                    calls.append(_Call(record, *found))
            for call in self._with_lists(calls):
                record = call.record
                await _called(call.function(self._projection, *call.arguments, db))
            if isolation is not None:
                await db.run_sync(isolation.check)

        error = await failure_of(db, self.tables.values(), handle)
        if error is not None and isolation is not None:
            error = isolation.explained(error)
        return None if error is None else FailedEvent(record, error)

    def _with_lists(self, calls: Sequence[_Call]) -> Iterator[_Call]:
        """Merges the calls of each handler that takes lists, as far as the order of events allows."""
        runs: Iterable[Iterable[_Call]]
        if self.ordered or not self._take_lists:
            runs = (run for _, run in groupby(calls, lambda call: call.function))
        else:
            runs = _runs_across_entities(calls)
        for first, *others in runs:
            if first.function in self._take_lists:
                lists = zip(first.arguments, *(call.arguments for call in others), strict=True)
                yield first._replace(arguments=tuple(map(list, lists)))
            else:
                yield from (first, *others)


def _runs_across_entities(calls: Sequence[_Call]) -> list[list[_Call]]:
    """Sorts calls into runs of one handler, and keeps each entity's order.

    An entity's step grows whenever its handler changes. So ``a: open, pay; b: open, pay`` makes two runs, not four.
    """
    runs: dict[tuple[int, object], list[_Call]] = defaultdict(list)
    places: dict[str, tuple[int, object]] = {}
    for call in calls:
        step, function = places.get(call.record.stream, (0, call.function))
        if function is not call.function:
            step += 1
        places[call.record.stream] = step, call.function
        runs[step, call.function].append(call)
    return [runs[place] for place in sorted(runs, key=lambda place: place[0])]


class _Recipient(Output):
    """The output of an ``AtLeastOnce``: calls its handlers."""

    def __init__(self, telling: AtLeastOnce, patience_s: float) -> None:
        sources = Sources(type(telling), telling.handlers, telling.entities)
        # Whatever release a node has, it goes on where others have got to.
        super().__init__(telling.projection_name, 1, sources, {})
        self.telling = telling
        self._patience_s = patience_s

    async def take(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        (record,) = records
        limit = asyncio.timeout(self._patience_s)
        try:
            if (found := self.sources.read(record)) is not None:
                function, arguments = found
                async with limit:
                    await _called(function(self.telling, *arguments))
        except Exception as error:  # noqa: BLE001 - whatever telling raises
            if limit.expired() and isinstance(error, TimeoutError):
                error.args = (f"The handler did not return within tell_timeout_s ({self._patience_s:g} s).",)
            return {record.stream: FailedEvent(record, error)}
        return {}
