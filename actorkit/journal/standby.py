"""Watches whether a journal has the standby that it requires. ``postgres.standby`` enforces the requirement."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

import structlog

from actorkit.errors import ConfigurationError, JournalError
from actorkit.journal.parts import Standby, parts_of
from actorkit.journal.records import StandbyState

__all__ = ["StandbyWatch"]

_log = structlog.get_logger("actorkit.journal")

_POLL_S: Final = 1.0
_POLL_WHILE_MISSING_S: Final = 0.25


class StandbyWatch:
    """Polls a store's standby state for readiness and metrics. No write depends on the result."""

    def __init__(self) -> None:
        self.state = StandbyState()
        self._task: asyncio.Task[None] | None = None

    async def start(self, store: object) -> None:
        """Read the state once, and start polling it. Does nothing for a store that cannot have standbys."""
        if (standby := parts_of(store).standby) is not None:
            await self._read(standby)
            self._task = asyncio.create_task(self._poll(standby), name="actorkit.standby")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None

    async def _poll(self, standby: Standby) -> None:
        while True:
            await asyncio.sleep(_POLL_WHILE_MISSING_S if self.state.problem else _POLL_S)
            await self._read(standby)

    async def _read(self, standby: Standby) -> None:
        before = self.state
        # Membership reports an unreachable store. Until the store answers, no standby is known to be connected.
        state = StandbyState(before.required)
        with suppress(JournalError, ConfigurationError):
            state = await standby.standby_state()
        self.state = state
        if state.problem and state.problem != before.problem:
            _log.error("journal.standby_missing", why=state.problem)
        elif before.problem and state.connected:
            _log.info("journal.standby_connected", standbys=state.connected)
