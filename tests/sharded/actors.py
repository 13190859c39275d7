"""The actors of these tests. They write what happens to them into ``seen``, and tests change them through ``hooks``."""

import asyncio
import inspect
from datetime import timedelta
from typing import NamedTuple

from actorkit import Event, PersistentActor, Rejected, State, applies, command, field, query
from actorkit.sharded import ShardedActor

IDLE_S = 30


class Seen(NamedTuple):
    what: str
    id: str
    detail: object
    node: str
    fence: int


seen = []
hooks = {}
"""Functions of the actor, plain or async. `started` and `stopped` are those hooks; `Probe.do` runs any other."""


def details(what, id=None):
    return [each.detail for each in seen if each.what == what and id in (None, each.id)]


def life(id):
    return [each.what for each in seen if each.id == id]


async def forever(_=None):
    await asyncio.Event().wait()


class Busy(Rejected, code="sharded-tests.busy"): ...


class Probe(ShardedActor, idle=timedelta(seconds=IDLE_S)):
    def __init__(self):
        self.items = []

    def note(self, what, detail=None):
        seen.append(Seen(what, self.entity_id, detail, self.system.node.name, self.fence))

    async def hook(self, name):
        result = hooks.get(name, lambda _: None)(self)
        if inspect.isawaitable(result):
            return await result
        return result

    async def started(self):
        self.note("started")
        await self.hook("started")

    async def stopped(self):
        try:
            await self.hook("stopped")
        finally:
            self.note("stopped", self.stop_reason)

    @command
    def add(self, item: int) -> int:
        self.note("add", item)
        self.items.append(item)
        return len(self.items)

    @command
    async def add_slowly(self, item: int, *, seconds: float = 1.0) -> int:
        self.note("add", item)
        await asyncio.sleep(seconds)
        self.items.append(item)
        return len(self.items)

    @command
    def adopt(self, items: list[int]) -> None:
        self.items = items

    @query
    def read(self) -> list[int]:
        return self.items

    @command
    async def do(self, name: str) -> int | str | None:
        self.note("do", name)
        return await self.hook(name)

    @command
    async def relay(self, ids: list[str], delay_s: float = 0.0) -> int:
        """Call the actors one through the other, and return how many have answered."""
        await asyncio.sleep(delay_s)
        if not ids:
            return 1
        return 1 + await self.system.get(Probe, ids[0]).relay(ids[1:])


class Saved(Event):
    items: list[int]


class Items(State):
    items: list[int] = field(default_factory=list)

    @applies(Saved)
    def saved(self, event: Saved) -> None:
        self.items = event.items


class Shelf(PersistentActor[Items, Saved]):
    @command
    def save(self, items: list[int]) -> None:
        self.emit(Saved(items=items))

    @query
    def load(self) -> list[int]:
        return self.state.items


def shelf_of(system, id):
    """Return an entity in the same shard as the actor with this id."""
    shard = system.region.shard_of(f"Probe/{id}")
    names = (f"{id}-{number}" for number in range(10_000))
    return system.get(Shelf, next(name for name in names if system.region.shard_of(f"Shelf/{name}") is shard))


def keep_items_on_shelves():
    async def load(actor):
        actor.items = await shelf_of(actor.system, actor.entity_id).load()

    hooks["started"] = load
    hooks["stopped"] = lambda actor: shelf_of(actor.system, actor.entity_id).save(actor.items)
