"""Ends a node as the loss of its host would, although all nodes share one process."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from msgspec.structs import force_setattr

from actorkit import ActorSystem
from actorkit.errors import AppendUncertain, ConnectionFailed
from actorkit.journal.records import Append
from actorkit.remoting.aiohttp_transport import AiohttpTransport


class Network(AiohttpTransport):
    """The connections of one node."""

    is_cut = False

    def cut(self) -> None:
        """Ends all connections without a farewell, and refuses new ones."""
        self.is_cut = True
        self._listener.close()
        for link in list(self._links):
            link.close(abort=True)

    async def connect(self, address: str, opened: Any) -> None:
        if self.is_cut:
            raise ConnectionFailed(address, "this node has crashed")
        await super().connect(address, opened)


async def cut_off(system: ActorSystem, network: Network) -> None:
    """Takes the peers and the journal from a node. Its `stop` then only frees memory, and nobody hears of it."""
    network.cut()
    system.runner.drop()
    system.region.is_stopping = True
    system.region.leases.excluded()
    force_setattr(system.settings.sharding, "drain_timeout_s", 0.001)
    await system.store.close()


class Fuse:
    """Counts the commits of all nodes, and blows at one of them. The node of that commit never learns its result."""

    def __init__(self, commit: int, *, is_stored: bool) -> None:
        self.commits = 0
        self.victim: asyncio.Future[ActorSystem] = asyncio.get_running_loop().create_future()
        self.has_died = asyncio.Event()
        self._commit = commit
        self._is_stored = is_stored
        self._doomed: ActorSystem | None = None

    def append(self, system: ActorSystem, append: Callable[..., Any], batch: Sequence[Append]) -> Awaitable[Any]:
        self.commits += 1
        if system is self._doomed:
            return self._unanswered(None)
        if self.commits == self._commit and not self.victim.done():
            self._doomed = system
            return self._unanswered(append(batch) if self._is_stored else None)
        return append(batch)

    async def _unanswered(self, storing: Awaitable[Any] | None) -> None:
        try:
            if storing is not None:
                await storing
        finally:
            if not self.victim.done():
                self.victim.set_result(self._doomed)
        await self.has_died.wait()
        raise AppendUncertain("This node has crashed.")


def crash_tasks(owner: Any) -> int:
    """Raises an error in each of the owner's tasks that is restarted after a crash, and returns their number.

    The error is the `CancelledError` of whatever the task awaits, which `Tasks` treats as a crash.
    """
    waiters = [task._fut_waiter for task, restart in owner._tasks._endless.items() if restart is not None]
    return sum(waiter.cancel() for waiter in waiters if waiter is not None)
