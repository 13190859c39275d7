"""Tells which versions some process runs.

Nodes list their versions in their heartbeats, which only other nodes get. So each process also renews a lease in the
record of its version.
"""

import asyncio
import secrets
import time
from contextlib import suppress
from typing import Final

from sqlalchemy.exc import SQLAlchemyError

from actorkit.projection.database.progress import Progress
from actorkit.projection.database.versions import Lease, Version
from actorkit.projection.logs.event_sources import EventSource

_LEASE_S: Final = 30.0
_RENEW_S: Final = 10.0
_HOLDERS_MAX: Final = 3
"""More nodes than this take no lease on a shown version, so that the writes do not grow with the cluster."""
_CLOSE_S: Final = 2.0


def is_run(version: Version, source: EventSource) -> bool:
    """True if a process projects into the version. A node sees sooner than by its lease that another has failed."""
    leases = version.live_leases(time.time()).values()
    return source.is_run_by_a_node(version.version) or any(not (each.is_node and source.is_node) for each in leases)


class OwnLease:
    """One process's lease on one version."""

    def __init__(self, progress: Progress, *, is_node: bool) -> None:
        self._progress = progress
        self._is_node = is_node
        self._process = secrets.token_hex(4)
        self._since_s = 0.0
        self._renew_at_s = 0.0

    async def renew(self, last_read: Version | None) -> None:
        """Writes only if that is due."""
        now_s = time.time()
        if last_read is None or now_s < self._renew_at_s:
            return
        leases = last_read.live_leases(now_s)
        is_spare = self._is_node and last_read.shown and self._process not in leases
        if is_spare and sum(each.is_node for each in leases.values()) >= _HOLDERS_MAX:
            return
        self._since_s = self._since_s or now_s
        async with self._progress.writing() as db, self._progress.changing(db) as stored:
            stored.leases = stored.live_leases(now_s)
            stored.leases[self._process] = Lease(self._since_s, now_s + _LEASE_S, self._is_node)
        self._renew_at_s = now_s + _RENEW_S

    async def close(self) -> None:
        if not self._since_s:
            return
        # The lease expires if the database is away.
        with suppress(SQLAlchemyError, OSError):
            async with asyncio.timeout(_CLOSE_S), self._progress.writing() as db, self._progress.changing(db) as stored:
                stored.leases.pop(self._process, None)
