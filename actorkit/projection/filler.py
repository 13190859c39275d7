"""Filling (a shell): brings one projection up to date with the journal, each event once.

What was taken and the place in the log are stored in one transaction, which begins by moving the cursors from where
they were: whoever comes second moves nothing, and stores nothing. How many try does not matter, nor when they die.

An event that cannot be taken is put aside, and so is what follows it in the same entity; all others go on. It is tried
again from time to time, with all that has come since, in order. So a corrected method heals it, or a receiver that is
back.
"""

from __future__ import annotations

import asyncio
import secrets
import traceback
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from itertools import chain, groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import msgspec
import sqlalchemy as sa
import structlog
from prometheus_client import Counter, Gauge
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from actorkit.errors import ConfigurationError, JournalError
from actorkit.ids import shard_of
from actorkit.journal.protocols import Recorded, Store
from actorkit.projection.kept import CURSOR, LETTER, STATE, WAITING, show, upsert
from actorkit.projection.outputs import FailedEvent, Output, is_ended

__all__ = ["EventSource", "Filler", "ProjectionSettings"]

_log = structlog.get_logger("actorkit.projection")

_CLAIM: Final = (LETTER.c.id, LETTER.c.shard, LETTER.c.stream, LETTER.c.sequence, LETTER.c.state, LETTER.c.time)
"""The columns that it takes to try an event again. (The event itself may be large.)"""
_LOOK_S: Final = 1.0
"""The interval between checks for an operator's orders, and the wait after a database has failed."""
_ASK_S: Final = 0.25
"""The interval at which a caller that waits for this process checks whether another one was quicker."""

_TAKEN = Counter("actorkit_projection_events", "Events that projections have taken.", ["projection"])
_LAG = Gauge("actorkit_projection_lag_seconds", "How old the oldest event was that was taken last.", ["projection"])
_ASIDE = Gauge("actorkit_projection_put_aside", "Events that could not be taken, of all nodes.", ["projection"])


class ProjectionSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Settings for filling projections."""

    events_max: int = 2_000
    """Events in one transaction. More: fewer transactions, and rows that are locked for longer."""

    poll_s: float = 0.02
    """The interval between checks for new events."""

    letters_max: int = 1_000
    """Events of one projection that were put aside. With so many it stops until there are fewer: it must be something
    else than these events."""

    again_s: float = 60.0
    """The wait before an event that was put aside is tried again."""

    tell_at_once: int = 16
    """The number of entities whose events an ``AtLeastOnce`` tells at the same time."""

    tell_timeout_s: float = 30.0
    """The time limit for telling one event. Events that have come meanwhile wait for it."""


class EventSource(Protocol):
    """The store and the shards from which a filler reads events."""

    @property
    def store(self) -> Store: ...

    def shards(self) -> Sequence[int]:
        """The shards whose events this process takes."""
        ...

    def mark(self) -> object:
        """Another one when something may have been stored in them. That may also fail to be seen."""
        ...


class _Page(NamedTuple):
    """The new records of one shard."""

    shard: int
    after: int
    last: int
    records: list[Recorded]


class _Aside(NamedTuple):
    """Each entity's first event that cannot be taken now."""

    foreign: dict[str, FailedEvent]
    """Events for which only another release has a method."""
    behind: dict[str, FailedEvent]
    """One before it was put aside."""


class _Behind(Exception):
    """The reason given for an event that has not failed itself, but waits behind an earlier one."""


class Filler:
    """One projection."""

    def __init__(
        self,
        source: EventSource,
        engine: AsyncEngine,
        output: Output,
        settings: ProjectionSettings,
        write_lock: AbstractAsyncContextManager[Any],
    ) -> None:
        """``write_lock`` is held while something is written."""
        self._source = source
        self._write_lock = write_lock
        self._engine = engine
        self._output = output
        self._settings = settings
        self._known = output.sources.names
        self._foreign = frozenset[str]()
        """Events that only another release has methods for."""
        self._positions: dict[int, int] = {}
        """The position at which to go on reading each shard's log, where known."""
        self._shards: set[int] = set()
        """The shards that were looked at last."""
        self._ahead: asyncio.Task[list[_Page]] | None = None
        """Reads what comes next while a full transaction is stored."""
        self._next = 0
        """The shard that comes first the next time, so that none starves."""
        self._is_stale = False
        """Somebody may have changed where it goes on."""
        self._mark: object = None
        self._mends = self._goes_on = False
        """``_mends``: the projection is neither paused nor lost. ``_goes_on``: it also has room for more failures."""
        self._lost = ""
        """Set: why it cannot go on before a person has done something."""
        self._has_looked = asyncio.Event()
        self._asked: asyncio.Task[tuple[dict[int, int], dict[str, int]]] | None = None
        self._begun = datetime.now(UTC)
        self._has_moved = asyncio.Event()
        """Set, and replaced, by each transaction of this process."""
        # Making a statement takes longer than running it. Cursors come as one text: SQLite's driver has to get the
        # interpreter's lock from the loop for each row.
        mine, shard = self._mine(CURSOR), sa.cast(CURSOR.c.shard, sa.Text)
        cursors = sa.func.aggregate_strings(shard + " " + sa.cast(CURSOR.c.position, sa.Text), " ")
        events = sa.select(STATE.c.events).where(self._mine(STATE)).scalar_subquery()
        self._read_cursors = sa.select(cursors).where(mine)
        self._read_moved = sa.select(cursors, events).where(mine, CURSOR.c.mover == sa.bindparam("mover"))
        self._move_cursor = sa.update(CURSOR).where(
            mine, CURSOR.c.shard == sa.bindparam("this"), CURSOR.c.position == sa.bindparam("after")
        )
        self._read_waiting = sa.select(LETTER.c.stream, LETTER.c.sequence).where(
            self._mine(LETTER), LETTER.c.state.in_(WAITING)
        )

    def _mine(self, table: sa.Table) -> Any:
        return sa.and_(table.c.name == self._output.name, table.c.version == self._output.version)

    # ----------------------------------------------------------------------------------------------------- versions

    async def prepare(self) -> None:
        """Creates what is missing. The first version is shown at once, later ones when they have everything.

        Raises ``ConfigurationError`` where a table is there with other columns.
        """
        output = self._output
        heads = await self._heads()
        row = {
            "name": output.name,
            "version": output.version,
            "tables": list(output.tables),
            "events": sorted(self._known),
            "journal": self._journal,
            "state": "filling",
            "shown": False,
        }
        async with self._write_lock, self._engine.begin() as db:
            # Read first: behind busy processes, a write may wait for SQLite's lock for minutes.
            is_new = await db.scalar(sa.select(STATE.c.name).where(self._mine(STATE))) is None
            is_new = is_new and (await db.execute(upsert(db.dialect.name, STATE, only_new=True), row)).rowcount > 0
            others = await db.execute(
                sa.select(STATE.c.version).where(STATE.c.name == output.name, STATE.c.version != output.version)
            )
            for table in output.tables.values():
                await db.run_sync(_create, table)
            if is_new and output.telling is not None and not output.telling.everything:
                await self._begin(db, heads)
            if is_new and others.first() is None:
                await show(db, output.name, output.version)

    @property
    def _journal(self) -> str:
        return sha256(self._source.store.secret).hexdigest()[:16]

    async def _begin(self, db: AsyncConnection, positions: Mapping[int, int]) -> None:
        name, version = self._output.name, self._output.version
        rows = [{"name": name, "version": version, "shard": each, "position": at} for each, at in positions.items()]
        if rows:
            await db.execute(upsert(db.dialect.name, CURSOR, only_new=True), rows)

    async def _cursors(self) -> dict[int, int]:
        async with self._engine.connect() as db:
            return _positions_in(await db.scalar(self._read_cursors))

    async def _heads(self) -> dict[int, int]:
        return {each.shard: each.head for each in await self._source.store.status() if each.head}

    async def _how_far(self) -> tuple[dict[int, int], dict[str, int]]:
        """Reads the cursors and the events put aside, once for all concurrent callers."""
        if self._asked is None or self._asked.done():
            self._asked = asyncio.create_task(self._ask())
        return await asyncio.shield(self._asked)

    async def _ask(self) -> tuple[dict[int, int], dict[str, int]]:
        # In this order: what a cursor has passed is put aside by then, if it is.
        async with self._engine.connect() as db:
            return _positions_in(await db.scalar(self._read_cursors)), await self._waiting(db)

    async def _worth_asking(self, heads: Mapping[int, int], at_most_s: float = _ASK_S) -> None:
        """Waits while this process is on its way there itself, which asking the database would only hold up."""
        mine = {shard: head for shard, head in heads.items() if shard in self._shards}
        with suppress(TimeoutError):
            async with asyncio.timeout(at_most_s):
                while self._goes_on and not _has(self._positions, mine):
                    await self._has_moved.wait()

    async def caught_up(self) -> None:
        """Returns once all that is stored now was taken. Raises ``ConfigurationError`` where that will not happen."""
        heads = await self._heads()
        await self._has_looked.wait()
        while not self._lost and not _has((await self._how_far())[0], heads):
            await asyncio.sleep(self._settings.poll_s)
            await self._worth_asking(heads)
        if self._lost:
            raise ConfigurationError(f"{self._output.name} stands still: {self._lost}")

    async def _look_around(self) -> None:
        """Reads what people and other releases have said meanwhile, and whether a new version has everything."""
        async with self._engine.connect() as db:
            state = (await db.execute(sa.select(STATE).where(self._mine(STATE)))).mappings().first()
            waiting = sa.select(sa.func.count()).where(self._mine(LETTER), LETTER.c.state.in_(WAITING))
            aside = (await db.execute(waiting)).scalar_one()
        _ASIDE.labels(self._output.name).set(aside)
        cursors, heads = await self._cursors(), await self._heads()
        why = ""
        if state is None:
            why = "it was dropped: restart to make it anew"
        elif state["journal"] not in (self._journal, "") or any(
            heads.get(each, 0) < at for each, at in cursors.items()
        ):
            why = f"it has events that this journal has not: actorkit projection rebuild {self._output.name}"
        self._lost = why
        self._has_looked.set()
        self._mends = not why and state is not None and state["state"] != "paused"
        if aside >= self._settings.letters_max:
            why = why or f"{aside} events were put aside: actorkit dead-letters list"
        self._goes_on = self._mends and not why
        if why:
            _log.error("projection.stopped", projection=self._output.name, why=why)
        if state is None or not self._mends:
            return
        self._is_stale |= any(cursors.get(shard, 0) < at for shard, at in list(self._positions.items()))
        events = set(state["events"])
        self._foreign = frozenset(events) - self._known
        if not events >= self._known or not state["journal"]:
            values = {"events": sorted(events | self._known), "journal": self._journal}
            async with self._write_lock, self._engine.begin() as db:
                await db.execute(sa.update(STATE).where(self._mine(STATE)).values(values))
        if state["state"] == "filling" and _has(cursors, heads):
            await self._complete()

    async def _complete(self) -> None:
        """Shows this version, unless a later one is, or the one that is has taken more."""
        name, version = self._output.name, self._output.version
        newest = sa.select(STATE.c.version).where(STATE.c.name == name, STATE.c.shown)
        aside = sa.select(LETTER.c.version, sa.func.count()).where(LETTER.c.name == name, LETTER.c.state.in_(WAITING))
        async with self._write_lock, self._engine.begin() as db:
            shown = (await db.execute(newest)).scalar() or 0
            counts = await db.execute(aside.group_by(LETTER.c.version))
            missing = {row[0]: row[1] for row in counts}
            if shown < version:
                if missing.get(version, 0) > missing.get(shown, 0):
                    return
                await show(db, name, version)
            filling = self._mine(STATE), STATE.c.state == "filling"
            await db.execute(sa.update(STATE).where(*filling).values(state="complete"))

    # ----------------------------------------------------------------------------------------------------- going on

    async def run(self) -> None:
        """Fills the projection until cancelled."""
        await self._again(self._look_around)
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._repeat(self._look_around, _LOOK_S))
                group.create_task(self._repeat(self._take_up, _LOOK_S))
                group.create_task(self._repeat(self._fill, 0))
        finally:
            for task in (self._ahead, self._asked):
                if task is not None:
                    task.cancel()

    async def _repeat(self, work: Callable[[], Awaitable[None]], every_s: float) -> None:
        while True:
            await self._again(work)
            await asyncio.sleep(every_s)

    async def _again(self, work: Callable[[], Awaitable[None]]) -> None:
        """Does it until it works: what goes wrong must not end this, whatever it is."""
        while True:
            try:
                return await work()
            except asyncio.CancelledError:
                if is_ended():
                    raise
                _log.exception("projection.failed", projection=self._output.name)
            except (SQLAlchemyError, JournalError, OSError) as error:
                _log.warning("projection.waits", projection=self._output.name, why=str(error).partition("\n")[0])
            except Exception:  # noqa: BLE001 - logged, with where it has come from
                _log.exception("projection.failed", projection=self._output.name)
            self._is_stale = True
            await asyncio.sleep(_LOOK_S)

    async def _fill(self) -> None:
        if not self._goes_on or not await self._advance():
            await asyncio.sleep(self._settings.poll_s)

    async def _advance(self) -> bool:
        """Takes what has come, as much as goes into one transaction. False: that was all."""
        # Now and then it is looked although nothing seems to have come.
        mark = self._source.mark(), int(asyncio.get_running_loop().time() / _LOOK_S)
        if mark == self._mark and not self._is_stale:
            return False
        shards = self._source.shards()
        self._shards = set(shards)
        if self._is_stale or any(shard not in self._positions for shard in shards):
            self._is_stale = False
            await self._find(shards)
        pages = await self._next_pages(shards)
        if not pages:
            self._mark = mark
            _LAG.labels(self._output.name).set(0)
            return False
        taken = await (self._store(pages) if self._output.telling is None else self._tell(pages))
        self._positions |= {page.shard: page.last for page in taken}
        self._has_moved.set()
        self._has_moved = asyncio.Event()
        self._count(taken)
        return self._ahead is not None

    async def _store(self, pages: Sequence[_Page]) -> Sequence[_Page]:
        async with self._write_lock, self._engine.begin() as db:
            taken = await self._move(db, pages)
            records, aside = self._sort(_records(taken), await self._waiting(db))
            await self._put_aside(db, {**aside.foreign, **await self._output.take(db, records)})
        return taken

    async def _tell(self, pages: Sequence[_Page]) -> Sequence[_Page]:
        """First it is told, and then stored that it was."""
        async with self._engine.connect() as db:
            records, before = self._sort(_records(pages), await self._waiting(db))
        failures = await self._output.take(None, records)
        async with self._write_lock, self._engine.begin() as db:
            taken = await self._move(db, pages)
            # What they waited for may be through meanwhile, and another release may have begun.
            waiting = await self._waiting(db)
            _, now = self._sort(_records(taken), ())
            behind = {stream: each for stream, each in before.behind.items() if stream not in waiting}
            mine = {page.shard for page in taken}
            await self._put_aside(
                db, {s: each for s, each in {**now.foreign, **failures, **behind}.items() if each.record.shard in mine}
            )
        return taken

    def _count(self, pages: Sequence[_Page]) -> None:
        if pages:
            oldest_us = min(page.records[0].time_us for page in pages)
            _LAG.labels(self._output.name).set(max(0.0, datetime.now(UTC).timestamp() - oldest_us / 1e6))
            _TAKEN.labels(self._output.name).inc(sum(len(page.records) for page in pages))

    async def _next_pages(self, shards: Sequence[int]) -> list[_Page]:
        """Reads what has come in these shards, as much as goes into one transaction."""
        ahead, self._ahead = self._ahead, None
        pages = [] if ahead is None else await ahead
        # Somebody may have taken some of it meanwhile.
        pages = [page for page in pages if self._positions.get(page.shard) == page.after]
        pages = pages or await self._read(shards, self._positions)
        if sum(page.last - page.after for page in pages) == self._settings.events_max:
            after = self._positions | {page.shard: page.last for page in pages}
            self._ahead = asyncio.create_task(self._read(shards, after))
        return pages

    async def _read(self, shards: Sequence[int], positions: Mapping[int, int]) -> list[_Page]:
        """Reads the records beyond these positions, of as few shards as give enough."""
        store, left, ranges = self._source.store, self._settings.events_max, dict[int, tuple[int, int]]()
        behind = [each for each in await store.status(shards) if each.head > positions[each.shard]]
        for status in sorted(behind, key=lambda each: (each.shard < self._next, each.shard)):
            if left <= 0:
                break
            after = positions[status.shard]
            until = min(status.head, after + left)
            ranges[status.shard] = after, until
            left -= until - after
            self._next = status.shard + 1
        if not ranges:
            return []
        found = {shard: list(some) for shard, some in groupby(await store.read_logs(ranges), attrgetter("shard"))}
        return [_Page(shard, ranges[shard][0], some[-1].position, some) for shard, some in found.items()]

    async def _find(self, shards: Iterable[int]) -> None:
        """Reads where everybody has got to."""
        positions = await self._cursors()
        new = {shard: 0 for shard in shards if shard not in positions}
        if new:
            async with self._write_lock, self._engine.begin() as db:
                await self._begin(db, new)
        self._positions = positions | new

    async def _move(self, db: AsyncConnection, pages: Sequence[_Page]) -> list[_Page]:
        """Moves the cursors over these pages, but for those of which somebody else has taken something."""
        mover = secrets.token_hex(8)
        # In order, so that two processes never wait for each other.
        ordered = sorted(pages, key=lambda page: page.shard)
        rows = [{"this": page.shard, "after": page.after, "position": page.last, "mover": mover} for page in ordered]
        await db.execute(self._move_cursor, rows)
        # By a look of the same moment: what another release has methods for.
        cursors, events = (await db.execute(self._read_moved, {"mover": mover})).one()
        self._foreign = frozenset(events or ()) - self._known
        moved = _positions_in(cursors)
        for page in pages:
            if page.shard not in moved:
                self._positions.pop(page.shard, None)
        return [page for page in pages if page.shard in moved]

    # --------------------------------------------------------------------------------------------- what was put aside

    async def _waiting(self, db: AsyncConnection) -> dict[str, int]:
        """Entities of which an event was put aside, and which one."""
        return {row.stream.decode(): row.sequence for row in await db.execute(self._read_waiting)}

    def _sort(self, records: Iterable[Recorded], waiting: Collection[str]) -> tuple[list[Recorded], _Aside]:
        """The events that there are methods for; and by entity the first one that only another release has a method
        for, and the first one that has to wait behind others."""
        wanted, aside, wants = list[Recorded](), _Aside({}, {}), self._output.sources.wants
        if not waiting and not self._foreign:
            return [record for record in records if wants(record)], aside
        for record in records:
            is_wanted = wants(record)
            if not is_wanted and f"{record.stream.partition('/')[0]}/{record.type}" not in self._foreign:
                continue
            if record.stream in waiting:
                aside.behind.setdefault(record.stream, FailedEvent(record, _Behind("it waits for what was before it")))
            elif record.stream in aside.foreign:
                continue
            elif is_wanted:
                wanted.append(record)
            else:
                aside.foreign[record.stream] = FailedEvent(
                    record, LookupError("only another release has a method for it")
                )
        return wanted, aside

    async def _put_aside(self, db: AsyncConnection, failures: Mapping[str, FailedEvent]) -> None:
        for stream, (_, error) in failures.items():
            if not isinstance(error, _Behind):
                _log.error("projection.put_aside", projection=self._output.name, entity=stream, why=repr(error))
        if failures:
            await db.execute(sa.insert(LETTER), [self._letter(each) for each in failures.values()])

    def _letter(self, failure: FailedEvent) -> dict[str, Any]:
        record, error = failure
        return {
            "name": self._output.name,
            "version": self._output.version,
            "shard": record.shard,
            "stream": record.stream.encode(),
            "sequence": record.sequence,
            "event": record.type,
            "event_version": record.version,
            "payload": record.payload,
            "error": _storable(repr(error)),
            "trace": _storable("".join(traceback.format_exception(error))),
            "time": datetime.now(UTC),
            "state": "retry" if isinstance(error, _Behind) else "parked",
        }

    async def _take_up(self) -> None:
        """Tries events again that were put aside: each after a while, and when this begins, since it may be a corrected
        release; and those of which a person has said so."""
        if not self._mends:
            return
        waiting = sa.select(*_CLAIM).where(self._mine(LETTER), LETTER.c.state.in_(WAITING)).order_by(LETTER.c.time)
        async with self._engine.connect() as db:
            letters = [dict(row) for row in (await db.execute(waiting)).mappings()]
        shards = set(self._source.shards())
        before = max(self._begun, datetime.now(UTC) - timedelta(seconds=self._settings.again_s))
        # SQLite gives times without their zone.
        due = [
            letter
            for letter in letters
            if letter["shard"] in shards
            and (letter["state"] != "parked" or letter["time"].replace(tzinfo=UTC) < before)
        ]
        at_once = 1 if self._output.telling is None else self._settings.tell_at_once
        for first in range(0, len(due), at_once):
            worked = await asyncio.gather(*map(self._try_again, due[first : first + at_once]))
            if not any(worked):
                # Where nothing works, some a second are enough.
                break

    async def _try_again(self, letter: Mapping[str, Any]) -> bool:
        """False: an event of the entity still cannot be taken."""
        stream, shard = letter["stream"].decode(), letter["shard"]
        last, told = letter["sequence"], None
        if self._output.telling is not None:
            until = (await self._cursors())[shard]
            records, last = await self._behind(letter, until)
            told = await self._take_again(None, records)
        async with self._write_lock, self._engine.begin() as db:
            # Until this is over nobody else moves it, nor takes up what was put aside there.
            cursor = self._mine(CURSOR), CURSOR.c.shard == shard
            await db.execute(sa.update(CURSOR).where(*cursor).values(position=CURSOR.c.position))
            until = (await db.execute(sa.select(CURSOR.c.position).where(*cursor))).scalar_one()
            found = (await db.execute(sa.select(*_CLAIM).where(LETTER.c.id == letter["id"]))).mappings().first()
            if found is None or found["state"] not in WAITING:
                return True
            now = dict(found)
            if told is None:
                records, last = await self._behind(now, until)
                failures = await self._take_again(db, records)
            elif now["state"] == letter["state"]:
                failures = told
            else:
                return False  # a person has said something else meanwhile
            if not failures:
                more = await self._source.store.read_stream(stream, after=last, limit=1)
                if more and more[0].position <= until:
                    failures = {stream: FailedEvent(more[0], _Behind("it is next"))}
            await self._settle(db, now, failures.get(stream))
        return not failures

    async def _take_again(self, db: AsyncConnection | None, records: Sequence[Recorded]) -> dict[str, FailedEvent]:
        wanted, aside = self._sort(records, ())
        return {**aside.foreign, **await self._output.take(db, wanted)}

    async def _behind(self, letter: Mapping[str, Any], until: int) -> tuple[list[Recorded], int]:
        """Reads the next events of its entity, as much as goes into one transaction, and the last sequence of that."""
        after, limit = letter["sequence"] - (letter["state"] != "drop"), self._settings.events_max
        page = await self._source.store.read_stream(letter["stream"].decode(), after=after, limit=limit)
        records = [record for record in page if record.position <= until]
        return records, records[-1].sequence if records else after

    async def _settle(self, db: AsyncConnection, letter: Mapping[str, Any], failure: FailedEvent | None) -> None:
        """Writes down what became of it. What is next in its entity has a letter of its own."""
        this = LETTER.c.id == letter["id"]
        if letter["state"] == "drop":
            await db.execute(sa.update(LETTER).where(this).values(state="dropped"))
        elif failure is not None and failure.record.sequence == letter["sequence"]:
            await db.execute(sa.update(LETTER).where(this).values(**self._letter(failure)))
            return
        else:
            await db.execute(sa.delete(LETTER).where(this))
        if failure is not None:
            await db.execute(sa.insert(LETTER), self._letter(failure))

    async def reached(self, stream: str, deadline_s: float) -> None:
        """Returns once everything that is stored of an entity now was taken. Raises ``TimeoutError``."""
        store = self._source.store
        shard = shard_of(stream, store.shards)
        head = next(each.head for each in await store.status([shard]))
        why = "it is behind"
        try:
            async with asyncio.timeout(deadline_s):
                await self._has_looked.wait()
                while True:
                    await self._worth_asking({shard: head}, min(_ASK_S, deadline_s / 2))
                    cursors, waiting = await self._how_far()
                    if self._lost:
                        why = self._lost
                    elif stream in waiting:
                        why = f"event {waiting[stream]} was put aside: actorkit dead-letters list"
                    elif cursors.get(shard, 0) < head:
                        why = f"it is {head - cursors.get(shard, 0)} records behind"
                    else:
                        return
                    await asyncio.sleep(self._settings.poll_s)
        except TimeoutError as error:
            text = f"{self._output.name} has not taken all of {stream} within {deadline_s:g} s: {why}"
            raise TimeoutError(text) from error


def _records(pages: Iterable[_Page]) -> Iterator[Recorded]:
    return chain.from_iterable(page.records for page in pages)


def _positions_in(cursors: str | None) -> dict[int, int]:
    """Positions by shard, out of a text that has shards and positions alternately."""
    numbers = [*map(int, (cursors or "").split())]
    return dict(zip(numbers[::2], numbers[1::2], strict=True))


def _has(cursors: Mapping[int, int], heads: Mapping[int, int]) -> bool:
    return all(cursors.get(shard, 0) >= head for shard, head in heads.items())


def _create(connection: sa.Connection, table: sa.Table) -> None:
    table.metadata.create_all(connection)
    found = {column["name"] for column in sa.inspect(connection).get_columns(table.name)}
    if found != set(table.columns.keys()):
        others = ", ".join(sorted(found ^ set(table.columns.keys())))
        raise ConfigurationError(f"{table.name} is there with other columns ({others}): raise the version of its class")


def _storable(text: str) -> str:
    """PostgreSQL keeps neither halves of characters nor NUL."""
    return text.encode(errors="backslashreplace").decode().replace("\0", "\\0")
