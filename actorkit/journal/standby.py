"""Watches whether a journal has the standby that it requires. ``postgres.standby`` enforces the requirement."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import structlog

from actorkit._util.tasks import Tasks, log_crash
from actorkit.errors import ConfigurationError, JournalError
from actorkit.journal.partitioned.groups import router_of
from actorkit.journal.parts import StoreParts, parts_of
from actorkit.journal.records import StandbyState

_log = structlog.get_logger("actorkit.journal")

_Read: TypeAlias = Callable[[], Awaitable[StandbyState]]

_POLL_S: Final = 1.0
_POLL_WHILE_MISSING_S: Final = 0.25


class StandbyWatch:
    """Polls the standby state of a store or its partitions, for readiness and metrics. No write depends on it."""

    def __init__(self) -> None:
        self._states: dict[int, StandbyState] = {}
        self._tasks = Tasks("actorkit.standby", log_crash)

    @property
    def state(self) -> StandbyState:
        """The state of the one database, or of the home partition."""
        return self.state_of(0)

    def state_of(self, partition: int) -> StandbyState:
        return self._states.get(partition, StandbyState())

    async def start(self, store: object) -> None:
        """Read ``state`` once, and start polling. Does nothing for a store that cannot have standbys."""
        parts, reads = parts_of(store), list[_Read]()
        router = router_of(store)
        if router is None:
            reads = [] if parts.standby is None else [parts.standby.standby_state]
        elif router.partitions.home.parts.standby is not None:
            reads = [partial(each.call, _read_partition) for each in router.partitions.all]
        for number, read in enumerate(reads):
            fields = {} if router is None else {"partition": number}
            if number == 0:
                await self._read(number, read, fields)
            self._tasks.keep_running(partial(self._poll, number, read, fields))

    async def close(self) -> None:
        await self._tasks.close()

    async def _poll(self, number: int, read: _Read, fields: dict[str, int]) -> None:
        while True:
            if number in self._states:
                await asyncio.sleep(_POLL_WHILE_MISSING_S if self._states[number].problem else _POLL_S)
            await self._read(number, read, fields)

    async def _read(self, number: int, read: _Read, fields: dict[str, int]) -> None:
        before = self.state_of(number)
        # Membership or a probe reports an unreachable store. Until it answers, no standby is known to be connected.
        state = StandbyState(before.required)
        try:
            with suppress(JournalError, ConfigurationError):
                state = await read()
        except Exception as error:
            if before.required:
                self._states[number] = state._replace(problem=f"its standby cannot be checked: {error!r}")
            raise
        self._states[number] = state
        if state.problem and state.problem != before.problem:
            _log.error("journal.standby_missing", why=state.problem, **fields)
        elif before.problem and state.connected:
            _log.info("journal.standby_connected", standbys=state.connected, **fields)


async def _read_partition(parts: StoreParts) -> StandbyState:
    return StandbyState() if parts.standby is None else await parts.standby.standby_state()
