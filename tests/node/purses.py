"""An entity, and a cluster of two nodes on SQLite that serves it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from actorkit import ActorSystem, PersistentActor, command, published
from tests.persistence.actors import AccountState, Put


class Purse(PersistentActor[AccountState, Put], name="purse"):
    @command
    def put(self, amount: int) -> int:
        self.emit(Put(amount))
        return self.state.balance

    @published
    def balance(self) -> int:
        return self.state.balance


@asynccontextmanager
async def two(tmp_path: Path, *entities: type[PersistentActor[Any, Any]]) -> AsyncIterator[list[ActorSystem]]:
    systems = [
        ActorSystem(
            f"sqlite:///{tmp_path}/a.db",
            name=f"n{number}",
            shards=8,
            entities=(Purse, *entities),
            labels={"http": f"{number}"},
        )
        for number in range(2)
    ]
    async with AsyncExitStack() as stack, asyncio.timeout(60):
        for system in systems:
            await stack.enter_async_context(system)
        await asyncio.gather(*(system.served() for system in systems))
        yield systems
