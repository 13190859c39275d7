"""Drops the versions that are no longer needed, so that they do not pile up.

A process that has caught up drops the versions before its own. These stay:

- the shown version, and the one with other code that it has replaced, for a rollback
- a version that is paused, or that a process runs
- a version that may have the only copy of a row, or on whose table an object of the user's depends
"""

import asyncio
import time
from collections.abc import Sequence
from typing import Final

import structlog
from sqlalchemy.exc import DBAPIError

from actorkit.projection.database import admin
from actorkit.projection.database.kept import exclusive, is_passing
from actorkit.projection.database.progress import Progress
from actorkit.projection.database.records import read_versions
from actorkit.projection.database.versions import Phase, Version, previous_version
from actorkit.projection.logs.event_sources import EventSource

_log = structlog.get_logger("actorkit.projection")

_MOVING_S: Final = 15.0
"""The time that a version stays after a rebuild has replaced it, for the queries that were about to read it."""
_LOCKED_S: Final = 60.0
_KEPT_S: Final = 3_600.0
"""The wait before a version that had to stay is examined again."""


class Retirement:
    """One process's part in ending the versions of a projection."""

    def __init__(self, source: EventSource, progress: Progress) -> None:
        self._source = source
        self._progress = progress
        self._kept_until_s: dict[int, float] = {}

    async def drop_earlier(self, own: Version, versions: Sequence[Version]) -> None:
        """Call it when this version has caught up."""
        now_s = asyncio.get_running_loop().time()
        for old in self._needless(versions):
            if old.origin == own.origin:
                self._kept_until_s.setdefault(old.version, now_s + _MOVING_S)
            if now_s < self._kept_until_s.get(old.version, 0):
                continue
            self._kept_until_s[old.version] = now_s + _KEPT_S
            try:
                why = _only_copy(own, old) or await self._drop(old)
            except DBAPIError as error:
                # A reader may hold a lock, or the role may lack a privilege.
                why = str(error.orig).partition("\n")[0]
                if is_passing(error):
                    self._kept_until_s[old.version] = now_s + _LOCKED_S
            if why:
                why += f". To drop it, run `actorkit projection drop {old.name} --version {old.version}`"
                _log.info("projection.keeps_version", projection=old.name, version=old.version, why=why)
            else:
                del self._kept_until_s[old.version]

    def _needless(self, versions: Sequence[Version]) -> list[Version]:
        previous = previous_version(versions)
        return [
            each
            for each in versions
            if each.version < self._progress.version
            and each.version != previous
            and each.phase is not Phase.PAUSED
            and not (each.shown or each.live_leases(time.time()) or self._source.is_run_by_a_node(each.version))
        ]

    async def _drop(self, old: Version) -> str:
        """Returns the reason if the version must stay."""
        async with self._progress.write_lock, exclusive(self._progress.engine) as db:
            if all(each.version != old.version for each in self._needless(await db.run_sync(read_versions, old.name))):
                return ""
            dependent = await db.run_sync(admin.dependent_of, old)
            if dependent:
                return f"{dependent} depends on it"
            await db.run_sync(admin.drop, old.name, old.version, force=False)
        _log.info("projection.dropped_version", projection=old.name, version=old.version)
        return ""


def _only_copy(own: Version, old: Version) -> str:
    """Returns the reason if this version may lack rows of an old one that no build can compute."""
    outlasts_events = old.has_keep or own.has_keep or (old.keeps_rows and (old.has_retention or own.has_retention))
    has_all = not (own.lacks_events or own.follows_state) and own.keeps_rows >= old.keeps_rows
    if old.follows_state or has_all or not outlasts_events:
        return ""
    return "it may have the only copy of rows whose events retention has removed"
