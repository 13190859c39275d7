"""A sharded actor with a stored state. Tests change it through the ``hooks`` of ``actors``."""

import asyncio
import inspect
from datetime import timedelta
from itertools import count
from typing import Annotated

from msgspec import Meta

from actorkit import ShardedActor, State, command, field, query
from tests.sharded.actors import IDLE_S, hooks

tokens = count()


class Guests(State):
    items: list[int] = field(default_factory=list)
    title: Annotated[str, Meta(max_length=300_000)] = ""
    token: int = field(default_factory=lambda: next(tokens))


class Room(ShardedActor[Guests], idle=timedelta(seconds=IDLE_S)):
    async def hook(self, name):
        result = hooks.get(name, lambda _: None)(self)
        if inspect.isawaitable(result):
            await result

    async def started(self):
        await self.hook("started")

    async def stopped(self):
        await self.hook("stopped")

    @command
    async def add(self, item: int) -> list[int]:
        self.state.items.append(item)
        await self.save()
        return self.state.items

    @command
    def add_unsaved(self, item: int) -> None:
        self.state.items.append(item)

    @command
    async def add_later(self, name: str, item: int, after_s: float) -> None:
        self.remind(name, self.add_unsaved(item), after=timedelta(seconds=after_s))
        await self.save()

    @command
    async def cancel(self, name: str) -> None:
        self.forget(name)
        await self.save()

    @command
    async def delete(self) -> None:
        await super().delete()

    @command
    async def do(self, name: str) -> None:
        await self.hook(name)

    @query
    def read(self) -> Guests:
        return self.state


async def after_a_restart(room):
    await asyncio.sleep(IDLE_S + 1)
    return await room.read()
