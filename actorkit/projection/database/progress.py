"""The stored progress of one version of a projection: its cursors and its state row."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from actorkit.projection.database.kept import CURSOR, STATE, Followed, upsert
from actorkit.projection.logs.cursors import BrokenLog, Cursor
from actorkit.projection.logs.reading import Page


class Progress:
    """Reads and moves the cursors. A cursor moves only from where the caller saw it, so each event counts once."""

    def __init__(
        self, engine: AsyncEngine, name: str, version: int, write_lock: AbstractAsyncContextManager[Any]
    ) -> None:
        """``write_lock`` is held during every transaction that writes."""
        self.engine, self.name, self.version, self.write_lock = engine, name, version, write_lock
        self.before_adding: Callable[[Collection[int]], Awaitable[None]] | None = None
        """Gets the shards for which ``load`` is about to create cursors."""
        # Building a statement takes longer than running it. Cursors are read as one text, because SQLite's driver
        # competes with the event loop for the interpreter lock on each row.
        mine = self.mine(CURSOR)
        position = sa.cast(CURSOR.c.shard, sa.Text) + " " + sa.cast(CURSOR.c.position, sa.Text)
        positions = sa.func.aggregate_strings(position, " ")
        self._read_events = sa.select(STATE.c.events).where(self.mine(STATE))
        events = self._read_events.scalar_subquery()
        self._read_positions = sa.select(positions).where(mine)
        cursor = position + " " + CURSOR.c.mover + " " + CURSOR.c.digest
        self._read_cursors = sa.select(sa.func.aggregate_strings(cursor, ",")).where(mine)
        self._read_moved = sa.select(positions, events).where(mine, CURSOR.c.mover.like(sa.bindparam("mover")))
        self._update = sa.update(CURSOR).where(
            mine, CURSOR.c.shard == sa.bindparam("this"), CURSOR.c.position == sa.bindparam("after")
        )

    def mine(self, table: sa.Table) -> sa.ColumnElement[bool]:
        """The condition for this version's rows in a bookkeeping table."""
        return sa.and_(table.c.name == self.name, table.c.version == self.version)

    @asynccontextmanager
    async def writing(self) -> AsyncGenerator[AsyncConnection]:
        async with self.write_lock, self.engine.begin() as db:
            yield db

    async def state(self, db: AsyncConnection) -> sa.Row[Any] | None:
        return (await db.execute(sa.select(STATE).where(self.mine(STATE)))).first()

    async def events(self, db: AsyncConnection) -> list[str]:
        return await db.scalar(self._read_events) or []

    async def shown(self, db: AsyncConnection) -> sa.Row[Any] | None:
        """Returns the state row of the version that the views show."""
        return (await db.execute(sa.select(STATE).where(STATE.c.name == self.name, STATE.c.shown))).first()

    async def set_marks(self, db: AsyncConnection, marks: set[str], *, present: bool) -> None:
        """Adds marks to the ``events`` of the state row, or removes them."""
        update = sa.update(STATE).where(self.mine(STATE))
        # This locks the row.
        stored = await db.scalar(update.values(state=STATE.c.state).returning(STATE.c.events))
        events = set[str](stored or ()) - marks
        if present:
            events |= marks
        await db.execute(update.values(events=sorted(events)))

    async def positions(self, db: AsyncConnection) -> dict[int, int]:
        return _positions_in(await db.scalar(self._read_positions))

    async def cursors(self, db: AsyncConnection) -> dict[int, Cursor]:
        text: str | None = await db.scalar(self._read_cursors)
        rows = [each.split(" ", 3) for each in text.split(",")] if text else []
        return {int(shard): Cursor.parse(int(position), digest, mover) for shard, position, mover, digest in rows}

    async def add(self, db: AsyncConnection, positions: Mapping[int, int]) -> None:
        """Creates the cursors that do not exist yet."""
        rows = [
            {"name": self.name, "version": self.version, "shard": shard, "position": position}
            for shard, position in sorted(positions.items())
        ]
        if rows:
            await db.execute(upsert(db.dialect.name, CURSOR, only_new=True), rows)

    async def load(self, shards: Iterable[int]) -> dict[int, Cursor]:
        """Returns all cursors, after creating those of ``shards`` that are missing."""
        async with self.engine.connect() as db:
            cursors = await self.cursors(db)
        new = {shard: 0 for shard in shards if shard not in cursors}
        if new:
            if self.before_adding is not None:
                await self.before_adding(new)
            async with self.writing() as db:
                await self.add(db, new)
        return cursors | dict.fromkeys(new, Cursor(0))

    async def move(self, db: AsyncConnection, pages: Sequence[Page]) -> tuple[list[Page], list[str]]:
        """Moves the cursors past these pages, unless another process has moved them.

        Returns the pages that were passed, and the events that any release of the projection handles.
        """
        token = secrets.token_hex(8)
        # Sorted, so that two processes cannot deadlock.
        rows = [
            _row(shard, after.position, last, token)
            for shard, after, last, _ in sorted(pages, key=lambda page: page.shard)
        ]
        await db.execute(self._update, rows)
        positions, events = (await db.execute(self._read_moved, {"mover": f"{token}/%"})).one()
        moved = _positions_in(positions)
        return [page for page in pages if page.shard in moved], events or []

    async def lock(self, db: AsyncConnection, shard: int) -> int:
        """Keeps others from moving a cursor until the transaction ends, and returns its position."""
        this = self.mine(CURSOR), CURSOR.c.shard == shard
        await db.execute(sa.update(CURSOR).where(*this).values(position=CURSOR.c.position))
        return await db.scalar(sa.select(CURSOR.c.position).where(*this)) or 0

    async def set_digests(self, cursors: Mapping[int, Cursor]) -> None:
        rows = [_row(shard, at.position, at, "") for shard, at in sorted(cursors.items())]
        async with self.writing() as db:
            # ``Cursor.ahead`` changes while the position stays, and must not be overwritten.
            await db.execute(self._update.where(CURSOR.c.digest.not_like("% %")), rows)

    async def stop(self, broken: BrokenLog, problem: str) -> None:
        """Stops the projection in all processes until it is rebuilt. Does nothing if the cursor is out of date."""
        async with self.writing() as db:
            await self.lock(db, broken.shard)
            stored, state = (await self.cursors(db)).get(broken.shard), await self.state(db)
            if stored is None or state is None:
                return
            if stored[1:] == broken.cursor[1:] and stored.position >= broken.cursor.position:
                journal = str(Followed.parse(state.journal)._replace(stopped=broken.reason))
                await db.execute(sa.update(STATE).where(self.mine(STATE)).values(journal=journal, problem=problem))


def _row(shard: int, after: int, at: Cursor, token: str) -> dict[str, Any]:
    values = {"position": at.position, "digest": at.digest_column, "mover": at.mover(token)}
    return {"this": shard, "after": after, **values}


def covers(positions: Mapping[int, int], heads: Mapping[int, int]) -> bool:
    """True if the positions have reached all of these heads."""
    return all(positions.get(shard, 0) >= head for shard, head in heads.items())


def _positions_in(text: str | None) -> dict[int, int]:
    """Parses shards and positions that alternate."""
    numbers = [*map(int, (text or "").split())]
    return dict(zip(numbers[::2], numbers[1::2], strict=True))
