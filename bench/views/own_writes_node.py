"""A node of ``own_writes``: writes in a ``writes()`` block, and reads its view with or without a token."""

import asyncio
import sys
import time
from typing import Any, Final

import actorkit
from actorkit import ActorSystem, CallError
from bench.processes import do_as_told, log_errors_only
from bench.views.shown import Shown

DEADLINE_S: Final = 2.0
POLL_S: Final = 0.02


class Node:
    def __init__(self, system: ActorSystem) -> None:
        self._system = system
        self._view = system.view(Shown.availability)

    async def ready(self) -> None:
        while self._system.ready is not None:
            await asyncio.sleep(POLL_S)

    async def write(self, ids: list[str]) -> dict[str, Any] | None:
        """Run a command, or a transaction for several ids. Return ``None`` if it fails."""
        calls = [self._system.get(Shown, id).take(1) for id in ids]
        try:
            with actorkit.writes() as written:
                versions = await actorkit.atomically(*calls) if calls[1:] else (await calls[0],)
        except CallError:
            return None
        return {"versions": dict(zip(ids, versions, strict=True)), "token": written.token}

    async def read(self, versions: dict[str, int], token: str | None) -> tuple[str, float]:
        """Return what the read has found, and how long it took."""
        began_s = time.monotonic()
        try:
            if token is not None:
                await self._view.caught_up(token, deadline_s=DEADLINE_S)
        except TimeoutError:
            return "timed out", time.monotonic() - began_s
        shown = [(self._view.get(id), version) for id, version in versions.items()]
        is_fresh = all(entry is not None and entry.version >= version for entry, version in shown)
        return "fresh" if is_fresh else "stale", time.monotonic() - began_s


async def serve(name: str, journal: str) -> None:
    async with ActorSystem(journal, name=name, entities=[Shown]) as system:
        await do_as_told(Node(system))


if __name__ == "__main__":
    log_errors_only()
    actorkit.run(serve(*sys.argv[1:]))
