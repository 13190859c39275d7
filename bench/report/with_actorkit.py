"""The examples' own entities on a SQLite journal. Only the snapshot interval differs from the default settings."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from actorkit import ActorSystem, Rejected, SystemSettings
from actorkit.persistence.settings import PersistenceSettings
from bench.report.driver import Actors
from bench.report.workloads import APPLICATIONS, Request, Workload
from examples.bank.entity import Bank
from examples.shipping.entity import Ship

_ENTITIES: Final[dict[str, Any]] = {"bank": Bank, "shipping": Ship}
_SNAPSHOT_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.001


class _Entities:
    def __init__(self, system: ActorSystem, workload: Workload) -> None:
        self._system = system
        self._class = _ENTITIES[workload.application]
        self._references = {end.actor: system.get(self._class, end.actor) for end in workload.ends}
        self._interval = workload.snapshot_interval
        self._checked = {wave.check.version for wave in workload.waves if wave.check}

    async def send(self, requests: list[Request]) -> list[Any]:
        if len(requests) == 1:
            return [await self._call(requests[0])]
        return await asyncio.gather(*map(self._call, requests))

    async def _call(self, request: Request) -> Any:
        try:
            return await getattr(self._references[request.actor], request.method)(*request.arguments)
        except Rejected as rejection:
            return rejection.code

    async def recover(self, actor: str, version: int) -> Any:
        if self._interval and version in self._checked:
            # actorkit stores snapshots in the background. Without this wait it could do less work than the others.
            async with asyncio.timeout(_SNAPSHOT_TIMEOUT_S):
                while self._system.snapshots.saved < version // self._interval:
                    await asyncio.sleep(_POLL_S)
        return (await self._system.state_at(self._class, actor, version=version)).state

    async def snapshots(self) -> int:
        return self._system.snapshots.saved


@asynccontextmanager
async def start(workload: Workload, directory: Path) -> AsyncGenerator[Actors]:
    settings = SystemSettings(persistence=PersistenceSettings(snapshot_every_events=workload.snapshot_interval))
    async with ActorSystem(f"sqlite:///{directory / 'journal.db'}", settings=settings, operations="") as system:
        await system.served()
        entities = _Entities(system, workload)
        await entities.send([Request(end.actor, APPLICATIONS[workload.application].query) for end in workload.ends])
        yield entities
