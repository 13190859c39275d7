"""Keeps the events of holds, changes and closed pools away from the releases before 0.5, which cannot read them.

Such a node would take its share of the pools, fail their requests, and leave them out of availability. So these
requests get 503 until the last old node has gone, and the first of them locks the old releases out of the journal.
The lock ends rollback for good. So until it is set, each such request first has a dry run, which may refuse it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import structlog

from actorkit import ActorSystem
from actorkit.errors import ConfigurationError, JournalError
from actorkit.problems import Problem
from examples.capacity_service.domain import WouldSucceed
from examples.capacity_service.entity import dry_run
from examples.capacity_service.releases import has_nodes_before_0_6

__all__ = ["Upgrade"]

T = TypeVar("T")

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

    @property
    def needs_dry_run(self) -> bool:
        """Whether the lock may be missing. It is set first while a node of 0.5 runs, which ignores a dry run."""
        return self._locked_in != self._system.store.generation and not has_nodes_before_0_6(self._system)

    async def finds_lock(self, until_s: float) -> bool:
        """Return whether another process has set the lock. Without an answer in time, assume that none has."""
        try:
            async with asyncio.timeout_at(until_s):
                return _FEATURE in await self._system.store.features()
        except (JournalError, TimeoutError):
            return False

    async def write(self, last_pool_id: str, call: Callable[[float], Awaitable[T]], deadline_s: float) -> T:
        """Make a call that can store a newer event. ``call`` takes its deadline. See ``dry_run`` for the pool."""
        if self.needs_dry_run:
            self.check()
            loop = asyncio.get_running_loop()
            end_s = loop.time() + deadline_s
            try:
                with dry_run(last_pool_id):
                    return await call(deadline_s)
            except WouldSucceed:
                deadline_s = max(end_s - loop.time(), deadline_s / 2)
        return await call(await self.lock_out_old_releases(deadline_s))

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
