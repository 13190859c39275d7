"""Decides when the SQL views switch to a version that has caught up.

A later version takes the views once no node needs the earlier one. After a rollback, the earlier version takes them
back, because nothing updates the later one any more. Between nodes, the heartbeats decide both. If a separate process
may be involved, the earlier version waits until the later one has had neither a lease nor progress for about 15 s.

A transaction with a snapshot from before the catch-up would find the new tables empty or half full. So the switch
waits for those too, as long as some process keeps the shown version up.
"""

import asyncio
from typing import Final

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection

from actorkit.projection.database.kept import LETTER, WAITING, exclusive, is_passing
from actorkit.projection.database.postgres_views import open_snapshots
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.records import read_versions
from actorkit.projection.database.versions import Phase, Version, shown_of
from actorkit.projection.database.views import SwitchFailed, readers_of, show
from actorkit.projection.logs.event_sources import EventSource
from actorkit.projection.running.leases import is_run

_LOOK_S: Final = 0.9
"""The least time between two looks at the shown version. Health checks come once a second, and on demand."""
_SILENT_LOOKS: Final = 15
"""The number of looks without a sign of life after which a version is abandoned. An outage adds none."""
_REPEAT_S: Final = 30.0
"""The wait after a failed switch."""


class Showing:
    """One process's part in showing one version."""

    def __init__(self, source: EventSource, progress: Progress) -> None:
        self._source = source
        self._progress = progress
        self._readers: set[str] = set()
        self._positions: dict[int, int] = {}
        self._look_at_s = 0.0
        self.reset()

    def reset(self) -> None:
        """Call it while the version is shown."""
        self.error = ""
        """The reason why the last switch has failed."""
        self.obstacle = ""
        """Set if the version has more dead letters than the shown one."""
        self.awaited = ""
        """What must become true before the switch, without an operator."""
        self.is_held_by_reader = False
        """True if that is the end of a long transaction."""
        self.old_snapshots: set[str] | None = None
        """The transactions from before the catch-up for which readers must keep the shown version."""
        self._looks = 0
        self.retry_at_s = 0.0

    async def consider(self, shown: Version | None) -> None:
        """Shows this version, which has caught up, if that is due."""
        now_s = asyncio.get_running_loop().time()
        if now_s < self.retry_at_s:
            return
        if shown is not None and shown.version > self._progress.version:
            is_needed = shown.is_shown_by_node and self._source.needs_view()
            if not is_needed and not await self._is_abandoned(shown, now_s):
                self.error = ""
                self.awaited = ""
                return
        self.error = ""
        try:
            async with self._progress.write_lock, exclusive(self._progress.engine) as db:
                await self._switch(db, shown)
        except SwitchFailed as error:
            self.error = str(error)
            self.retry_at_s = now_s + _REPEAT_S
        except DBAPIError as error:
            if not is_passing(error):
                raise
            self.awaited = "the transactions that use its view have ended"

    async def _switch(self, db: AsyncConnection, seen: Version | None) -> None:
        progress = self._progress
        shown = shown_of(await db.run_sync(read_versions, progress.name))
        self.obstacle = ""
        self.awaited = ""
        self.is_held_by_reader = False
        if shown is not None:
            if shown.version < progress.version:
                self.obstacle = await self._compare_letters(db, shown)
                if self.obstacle:
                    return
                await self._look_at_snapshots(db, shown)
                self.awaited = self._source.awaited() or self.awaited
                if self.awaited:
                    return
            elif seen is None or seen.version != shown.version:
                return
            # A switch that waits for a reader holds up all later ones. So it waits for each reader only once.
            earlier = self._readers
            self._readers = await db.run_sync(readers_of, shown)
            if self._readers & earlier:
                self.awaited = "a long transaction that has read its view has ended"
                self.is_held_by_reader = True
                return
        await db.run_sync(show, progress.name, progress.version, by_node=self._source.is_node)

    async def _look_at_snapshots(self, db: AsyncConnection, shown: Version) -> None:
        earlier = self.old_snapshots
        self.old_snapshots = set()
        if earlier == set() or not is_run(shown, self._source):
            return
        self.old_snapshots = await db.run_sync(open_snapshots)
        if earlier is not None:
            self.old_snapshots &= earlier
        if self.old_snapshots:
            self.awaited = "the transactions that began during its build have ended"
            self.is_held_by_reader = earlier is not None and not self._source.awaited()

    async def _compare_letters(self, db: AsyncConnection, shown: Version) -> str:
        waiting = sa.select(LETTER.c.version, sa.func.count()).filter_by(name=shown.name)
        counts = {
            row[0]: row[1] for row in await db.execute(waiting.where(LETTER.c.state.in_(WAITING)).group_by("version"))
        }
        if counts.get(self._progress.version, 0) <= counts.get(shown.version, 0):
            return ""
        text = "it is not shown because it has more dead letters than the version that readers see"
        return f"{text}. See `actorkit dead-letters list`"

    async def _is_abandoned(self, shown: Version, now_s: float) -> bool:
        if shown.phase is Phase.PAUSED or is_run(shown, self._source):
            self._looks = 0
        elif now_s >= self._look_at_s:
            self._look_at_s = now_s + _LOOK_S
            later = self._progress.of_version(shown.version)
            async with later.engine.connect() as db:
                positions = await later.positions(db)
            if positions != self._positions:
                self._positions = positions
                self._looks = 0
            self._looks += 1
        return self._looks > _SILENT_LOOKS
