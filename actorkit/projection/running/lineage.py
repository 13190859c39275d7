"""Runs the versions that have one process's code: the one that its start has found, and those that rebuilds add.

A rebuild only adds a record. Each process then builds that version beside its own, like a new release would::

    version 1   runs, and is read  -----------------------------| runs while the views show it |  ends
    version 2                       | is built | passes version 1 | is read  ---------------------------

Queries change over only after the new version has passed all writes that a caller has waited for in the old one.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import structlog

from actorkit._base.write_tokens import Scope
from actorkit._util.life_cycle import despite_cancellation
from actorkit._util.tasks import Tasks, log_crash
from actorkit.errors import ConfigurationError
from actorkit.projection.database import admin
from actorkit.projection.database.kept import exclusive
from actorkit.projection.database.records import read_versions
from actorkit.projection.database.versions import Version, numbered, shown_of
from actorkit.projection.outputs import Output
from actorkit.projection.running.feed import Feed
from actorkit.projection.running.problems import ProjectionStopped, first_line
from actorkit.projection.running.projector import Closed, Projector

_log = structlog.get_logger("actorkit.projection")

_PASSING_S: Final = 0.5
_REBUILD_AGAIN_S: Final = 30.0
"""The least age of a version that is rebuilt unasked a second time. Two journals could else take turns for ever."""


class Lineage:
    """The projectors of one declared projection."""

    def __init__(self, first: Projector, open_version: Callable[[int], Awaitable[Projector]]) -> None:
        """``open_version`` creates the tables of a stored version, and returns a projector for it."""
        self._open_version = open_version
        self._projectors = [first]
        self.read = first
        """The projector whose tables queries read."""
        self._lock = asyncio.Lock()
        self._is_checked = asyncio.Event()
        self._rebuild_at_s = 0.0

    @property
    def newest(self) -> Projector:
        return self._projectors[-1]

    def output_of(self, version: int) -> Output:
        return next(each.output for each in self._projectors if each.output.version == version)

    def begin_with(self, projector: Projector) -> None:
        self._projectors = [projector]
        self._read_from(projector)

    def _read_from(self, projector: Projector) -> None:
        self.read = projector
        projector.progress.engine.sync_engine.clear_compiled_cache()

    def start(self, feed: Feed) -> None:
        self._feed = feed
        self._tasks = Tasks(f"actorkit.projection.{self.read.output.name}.versions", log_crash)
        self.read.start(feed, self._is_checked)
        if self.read.output.tables:
            self._tasks.keep_running(self._follow_checks)

    async def close(self) -> None:
        try:
            await self._tasks.close()
        finally:
            await asyncio.gather(*(each.close() for each in self._projectors))

    async def _follow_checks(self) -> None:
        while True:
            await self._is_checked.wait()
            self._is_checked.clear()
            await self.read.until_it_works(self.follow)

    async def follow(self) -> None:
        """Acts on the latest health checks."""
        async with self._lock:
            await self._rebuild_after_restore()
            versions = max((each.health for each in self._projectors), key=lambda each: each.read_at_s).versions
            own = [each for each in versions if each.origin == self.read.output.origin]
            if not own:
                return
            remaining = [each for each in self._projectors if _record_of(each, own) is not None]
            if self.read not in remaining:
                # An operator has given up a rebuild.
                earlier = remaining[0] if remaining else await self._add(shown_of(own) or own[-1])
                self._read_from(earlier or self.read)
            for projector in self._projectors.copy():
                stored = _record_of(projector, own)
                is_needed = stored is not None and (stored.shown or stored is own[-1])
                if projector is not self.read and not is_needed:
                    await despite_cancellation(partial(self._end, projector))
            if own[-1].version > self.newest.output.version:
                await self._add(own[-1])
            await self._move_queries()

    async def _end(self, projector: Projector) -> None:
        try:
            await projector.close()
        finally:
            self._projectors.remove(projector)

    async def _add(self, version: Version) -> Projector | None:
        try:
            projector = await self._open_version(version.version)
        except ConfigurationError as error:
            await self._refuse(version, error)
            return None
        self._projectors.append(projector)
        self._projectors.sort(key=lambda each: each.output.version)
        projector.start(self._feed, self._is_checked)
        return projector

    async def _refuse(self, version: Version, error: ConfigurationError) -> None:
        progress = self.read.progress.of_version(version.version)
        if version.problem != first_line(error):
            _log.error("projection.stopped", projection=version.name, reason="not_shown", why=first_line(error))
            async with progress.writing() as db, progress.changing(db) as stored:
                stored.problem = first_line(error)

    async def _move_queries(self) -> None:
        newest = self.newest
        if newest is self.read or newest.health.wholeness.why_not:
            return
        # From now on, callers wait for both versions.
        is_due = bool(self.read.health.wholeness.why_not)
        if not is_due and not newest.health.showing.old_snapshots:
            is_due = await newest.passes(self.read, _PASSING_S)
        if is_due:
            self._read_from(newest)

    async def _rebuild_after_restore(self) -> None:
        """A table that follows the state loses nothing in a rebuild, so it needs no operator."""
        projector = self.newest
        health = projector.health
        if not projector.output.sources.follows_state or not health.has_lost_history:
            return
        if time.monotonic() < self._rebuild_at_s:
            return
        progress = projector.progress
        async with progress.write_lock, exclusive(progress.engine) as db:
            versions = await db.run_sync(read_versions, progress.name)
            own = [each.version for each in versions if each.origin == projector.output.origin]
            if own[-1:] == [progress.version]:
                cause = "the journal has lost events that it had read"
                await db.run_sync(admin.rebuild, progress.name, progress.version, cause)
        self._rebuild_at_s = time.monotonic() + _REBUILD_AGAIN_S
        await health.check()

    # -------------------------------------------------------------------------------------------------------- waiting

    async def until_built(self) -> None:
        await self.follow()
        with suppress(Closed):
            if self.read.health.wholeness.why_not:
                await self.newest.until_built()
                await self.follow()

    async def caught_up(self, deadline_s: float | None) -> None:
        """Waits for the newest version. Raises ``ProjectionStopped`` or ``TimeoutError``."""
        limit = asyncio.timeout(deadline_s)
        try:
            async with limit:
                while not await self._newest_has_caught_up():
                    pass
        except TimeoutError:
            if not limit.expired():
                raise
            health = self.newest.health
            waiting = health.waiting or health.switch_waits
            why = waiting and f": {waiting}"
            raise TimeoutError(
                f"Projection {self.read.output.name} has not caught up within {deadline_s:g} s{why}."
            ) from None

    async def _newest_has_caught_up(self) -> bool:
        newest = self.newest
        try:
            await newest.caught_up()
        except ProjectionStopped, Closed:
            await self.follow()
            if newest is self.newest:
                raise
            return False
        await self.follow()
        is_held = newest.health.wholeness.why_not or newest.health.showing.old_snapshots
        return newest is self.newest and (newest is self.read or bool(is_held))

    async def reached(self, scope: Scope, what: str, deadline_s: float) -> None:
        """Waits until the rows that queries read have some writes, and will not lose them. Raises ``TimeoutError``."""
        until_s = asyncio.get_running_loop().time() + deadline_s
        done: list[Projector] = []
        while left := [each for each in self._awaited() if each not in done]:
            try:
                await left[0].reached(scope, what, deadline_s, until_s, lambda: left[0] in self._awaited())
            except Closed:
                if left[0] in self._awaited() and not self._lock.locked():
                    raise
                await self.follow()
            else:
                done.append(left[0])
        if self.read.health.wholeness.why_not and self.newest is not self.read:
            await self.follow()

    def _awaited(self) -> list[Projector]:
        if self.read.health.wholeness.why_not:
            return [self.newest]
        if self.newest.health.wholeness.why_not:
            return [self.read]
        return [self.read, self.newest]

    async def problem(self, deadline_s: float) -> str:
        await self.newest.health.check()
        await self.follow()
        with suppress(Closed):
            return await self.newest.problem(deadline_s)
        return ""


def _record_of(projector: Projector, versions: Sequence[Version]) -> Version | None:
    """Returns ``None`` if the projector's version was dropped, even if a later rebuild has got its number."""
    stored = numbered(versions, projector.output.version)
    if stored is None or stored.created_s != projector.output.created_s:
        return None
    return stored
