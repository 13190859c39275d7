"""Drops the versions that are no longer needed, so that they do not pile up.

A process that has caught up drops the versions before its own. These stay:

- the shown version, and the one that it has replaced, for a rollback
- a version that is paused, or that a process runs. Nodes say so in their heartbeats. A separate process has none, so
  each process also renews a mark in the state row while its version is not shown.
- a version that may have the only copy of a row, or on whose table an object of the user's depends
"""

import asyncio
import secrets
import time
from contextlib import suppress
from typing import Any, Final

import sqlalchemy as sa
import structlog
from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from actorkit.projection.database import admin
from actorkit.projection.database.kept import (
    KEEPS_ROWS,
    LETTER,
    RUNS,
    STATE,
    WAITING,
    Accepted,
    exclusive,
    previous_version,
    run_marks,
)
from actorkit.projection.database.names import saved_name, versioned_name
from actorkit.projection.database.progress import Progress
from actorkit.projection.logs.event_sources import EventSource
from actorkit.projection.outputs import Output, Rows

_log = structlog.get_logger("actorkit.projection")

_MARK_S: Final = 60.0
"""The time for which a mark counts. It is renewed after a third of that."""
_LOOK_S: Final = 60.0
_KEPT_S: Final = 3_600.0
"""The wait before a version that had to stay is examined again."""
_CLOSE_S: Final = 2.0
_IDS_AT_ONCE: Final = 1_000


class Retirement:
    """One process's part in ending the versions of a projection."""

    def __init__(self, source: EventSource, progress: Progress, output: Output) -> None:
        self._source = source
        self._progress = progress
        self._output = output
        self._prefix = f"{RUNS}{secrets.token_hex(4)}:"
        self._mark = ""
        self._look_at_s = 0.0
        self._kept_until_s: dict[int, float] = {}

    async def announce(self, state: sa.Row[Any]) -> None:
        """Keeps this process's mark in the state row for as long as the version is not shown."""
        if state.shown:
            await self._withdraw(state)
        elif run_marks(state.events).get(self._mark, 0) < time.time() + _MARK_S * 2 / 3:
            mark = f"{self._prefix}{time.time() + _MARK_S:.0f}"
            async with self._progress.writing() as db:
                await self._progress.set_marks(db, self._needless_marks(state), present=False)
                await self._progress.set_marks(db, {mark}, present=True)
            self._mark = mark

    def _needless_marks(self, state: sa.Row[Any]) -> set[str]:
        expired = {each for each in state.events if each.startswith(RUNS)}.difference(run_marks(state.events))
        return expired | {self._mark}

    async def _withdraw(self, state: sa.Row[Any] | None) -> None:
        if self._mark:
            marks = {self._mark} if state is None else self._needless_marks(state)
            async with self._progress.writing() as db:
                await self._progress.set_marks(db, marks, present=False)
            self._mark = ""

    async def close(self) -> None:
        # The mark expires if the database is away.
        with suppress(SQLAlchemyError, OSError):
            async with asyncio.timeout(_CLOSE_S):
                await self._withdraw(None)

    async def drop_earlier(self, state: sa.Row[Any]) -> None:
        """Call it when this version has caught up. A version that is not shown looks each time, as a switch is near."""
        now_s = asyncio.get_running_loop().time()
        if state.version == 1 or (state.shown and now_s < self._look_at_s):
            return
        self._look_at_s = now_s + _LOOK_S
        async with self._progress.engine.connect() as db:
            versions = await db.run_sync(self._needless)
        for old in versions:
            if now_s < self._kept_until_s.get(old.version, 0):
                continue
            try:
                why = await self._only_copy(state, old) or await self._drop(old)
            except DBAPIError as error:
                # A reader may hold a lock, or the role may lack a privilege.
                why = str(error.orig).partition("\n")[0]
            if why:
                self._kept_until_s[old.version] = now_s + _KEPT_S
                why += f". To drop it, run `actorkit projection drop {old.name} --version {old.version}`"
                _log.info("projection.keeps_version", projection=old.name, version=old.version, why=why)

    def _needless(self, db: sa.Connection) -> list[sa.Row[Any]]:
        versions = db.execute(sa.select(STATE).where(STATE.c.name == self._output.name)).all()
        previous = previous_version(versions)
        return [
            row
            for row in versions
            if row.version < self._output.version
            and row.version != previous
            and row.state != "paused"
            and not (row.shown or run_marks(row.events) or self._source.is_run_by_a_node(row.version))
        ]

    async def _drop(self, old: sa.Row[Any]) -> str:
        """Returns the reason if the version must stay."""
        async with self._progress.write_lock, exclusive(self._progress.engine) as db:
            if all(row.version != old.version for row in await db.run_sync(self._needless)):
                return ""
            dependent = await db.run_sync(admin.dependent_of, old)
            if dependent:
                return f"{dependent} depends on it"
            await db.run_sync(admin.drop, old.name, old.version, force=False)
        _log.info("projection.dropped_version", projection=old.name, version=old.version)
        return ""

    async def _only_copy(self, state: sa.Row[Any], old: sa.Row[Any]) -> str:
        """Returns the reason if this version may lack rows of an old one, and cannot compute them."""
        output = self._output
        if KEEPS_ROWS not in old.events and not output.outliving:
            return ""
        why = "it may have the only copy of rows whose events retention has removed"
        if not isinstance(output, Rows) or old.tables != [old.name]:
            return why if output.expiring else ""
        if Accepted.among(state.events).positions:
            return why
        (type,) = output.sources.types
        table = versioned_name(self._progress.engine.dialect.name, old.name, old.version)
        async with self._progress.engine.connect() as db:
            key = await db.run_sync(admin.key_of, table, old.events)
            is_rebuilding = await db.run_sync(lambda db: sa.inspect(db).has_table(saved_name(old.name, old.version)))
            if key is None or is_rebuilding:
                return why if output.expiring else ""
            ids = sa.table(table, sa.column(key, sa.Text)).c[key]
            lacking = sa.select(ids).where(~sa.exists().where(output.columns.key == ids)).distinct()
            waiting = sa.select(LETTER.c.stream).where(self._progress.mine(LETTER), LETTER.c.state.in_(WAITING))
            if await self._has_lost_events([stream.decode() for stream in await db.scalars(waiting)]):
                return why
            async with db.stream_scalars(lacking) as found:
                async for some in found.partitions(_IDS_AT_ONCE):
                    if await self._has_lost_events([f"{type}/{id}" for id in some]):
                        return why
        return ""

    async def _has_lost_events(self, streams: list[str]) -> bool:
        store = self._source.store
        beginnings = await store.read_beginnings(streams) if streams else {}
        for stream in streams:
            if stream in beginnings:
                first = [beginnings[stream].sequence]
            else:
                first = [each.sequence for each in await store.read_stream(stream, after=0, limit=1)]
            if first != [1]:
                return True
        return False
