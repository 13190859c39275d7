"""A sharded actor with a stored state. Tests change it through the ``hooks`` of ``actors``."""

import inspect
from datetime import timedelta
from itertools import count
from typing import Annotated

from msgspec import Meta

from actorkit import ShardedActor, State, command, field, query
from tests.sharded.actors import IDLE_S, hooks


class Guests(State):
    items: list[int] = field(default_factory=list)
    title: Annotated[str, Meta(max_length=300_000)] = ""
    token: int = field(default_factory=count().__next__)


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
    async def delete(self) -> None:
        await super().delete()

    @command
    async def do(self, name: str) -> None:
        await self.hook(name)

    @query
    def read(self) -> Guests:
        return self.state
