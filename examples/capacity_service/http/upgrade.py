"""Keeps the events of holds, changes and closed pools away from the releases before 0.5, which cannot read them.

Such a node would take its share of the pools, fail their requests, and leave them out of availability. So these
requests get 503 until the last old node has gone, and the first of them locks the old releases out of the journal.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError, JournalError
from actorkit.problems import Problem

__all__ = ["Upgrade"]

_FEATURE: Final = "release_0_5"
_SUPPORTS: Final = f"actorkit.supports.{_FEATURE};"

_log = structlog.get_logger("capacity_service")


class Upgrade:
    """One node's knowledge of whether older releases can still run."""

    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._locked_in: int | None = None
        """The generation of the journal that has the lock. A fail-over or a restore begins another, and may lose it."""

    def _has_old_members(self) -> bool:
        return any(_SUPPORTS not in member.supports for member in self._system.members)

    def check(self) -> None:
        """Raise ``Problem`` while an older node is a member."""
        if self._locked_in != self._system.store.generation and self._has_old_members():
            detail = "A node of an older release is running. Send this request again after the deploy."
            raise Problem(503, "unavailable", detail, retryable=True)

    async def lock_out_old_releases(self, deadline_s: float) -> float:
        """Make it safe to store the newer events, or raise ``Problem``. Return the rest of the deadline."""
        store = self._system.store
        generation = store.generation
        if self._locked_in == generation:
            return deadline_s
        self.check()
        loop = asyncio.get_running_loop()
        end_s = loop.time() + deadline_s
        try:
            async with asyncio.timeout(deadline_s / 2):
                await store.use_feature(_FEATURE)
        except (ConfigurationError, JournalError, TimeoutError) as error:
            _log.warning("http.upgrade_not_recorded", why=repr(error))
            detail = "The journal could not record the upgrade. Retry later."
            raise Problem(503, "unavailable", detail, retryable=True) from error
        self._locked_in = generation
        return max(end_s - loop.time(), deadline_s / 2)
