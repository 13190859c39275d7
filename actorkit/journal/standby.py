"""The standby requirement of a journal, as nodes and the command line see it. ``postgres.standby`` enforces it."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple, Protocol, runtime_checkable

import structlog

from actorkit.errors import ConfigurationError, JournalError

__all__ = ["StandbyState", "StandbyStore", "StandbyWatch"]

_log = structlog.get_logger("actorkit.journal")

_POLL_S: Final = 1.0
_POLL_WHILE_MISSING_S: Final = 0.25


class StandbyState(NamedTuple):
    """Whether a journal requires a standby, and whether it has one."""

    required: bool = False
    connected: int = 0
    """The number of synchronous standbys that are connected. Counted only if one is required."""
    problem: str = ""
    """Why the requirement stops all commands at the moment, with the remedy; empty if it does not."""


@runtime_checkable
class StandbyStore(Protocol):
    """A store with standbys: it can be read on one, and can refuse to acknowledge a write that none has."""

    @property
    def read_only(self) -> bool: ...

    def allow_standby(self) -> None:
        """Makes a closed store read-only if its URL names one server, so that this server may be a standby."""
        ...

    async def standby_state(self) -> StandbyState: ...

    async def require_standby(self, required: bool) -> None:
        """Stores or removes the requirement. Raises ``ConfigurationError`` if that cannot work now."""
        ...


class StandbyWatch:
    """Keeps ``state`` current for readiness and metrics. No write depends on it."""

    def __init__(self) -> None:
        self.state = StandbyState()
        self._task: asyncio.Task[None] | None = None

    async def start(self, store: object) -> None:
        """Reads the state, and then polls it. Does nothing for a store that cannot have standbys."""
        if isinstance(store, StandbyStore):
            await self._read(store)
            self._task = asyncio.create_task(self._poll(store), name="actorkit.standby")

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
            self._task = None

    async def _poll(self, store: StandbyStore) -> None:
        while True:
            await asyncio.sleep(_POLL_WHILE_MISSING_S if self.state.problem else _POLL_S)
            await self._read(store)

    async def _read(self, store: StandbyStore) -> None:
        before = self.state
        # Membership reports an unreachable store. Until the store answers, no standby is known to be connected.
        state = StandbyState(before.required)
        with suppress(JournalError, ConfigurationError):
            state = await store.standby_state()
        self.state = state
        if state.problem and state.problem != before.problem:
            _log.error("journal.standby_missing", why=state.problem)
        elif before.problem and state.connected:
            _log.info("journal.standby_connected", standbys=state.connected)
