"""The calls of a ``ShardedActor`` are typed like those of an entity."""

# pyright: strict

from __future__ import annotations

from datetime import timedelta
from typing import assert_type

from actorkit import ActorSystem, Client, ShardedActor, command, query


class Device(ShardedActor, idle=timedelta(minutes=5)):
    async def started(self) -> None:
        self.timers.every("ping", 1, self.ping, keep_alive=True)
        assert_type(self.fence, int)
        assert_type(await self.system.get(Device, "other").name(), str)

    def stopped(self) -> None: ...

    async def ping(self) -> None: ...

    @command
    async def send(self, frame: bytes) -> int:
        return len(frame)

    @command(name="push")
    async def renamed(self) -> int:
        return 1

    @query
    def name(self) -> str:
        return self.entity_id


async def calls(client: Client) -> None:
    system = ActorSystem(entities=[Device])
    assert_type(await system.get(Device, "d17").send(b""), int)
    assert_type(await system.get(Device, "d17").renamed(), int)
    assert_type(client(client.get(Device, "d17").name()), str)
    await system.get(Device, "d17").send("text")  # error
