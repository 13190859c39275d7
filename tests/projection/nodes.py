"""A cluster whose nodes run different projections."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import actorkit
from actorkit import ActorSystem
from actorkit._base.ids import shard_of
from actorkit.projection import Projections
from tests.projection.pools import Occupancy, Pool, rows
from tests.support.waiting import PATIENCE_S

SHARDS = 8
IDS = [next(f"p{n}" for n in range(999) if shard_of(f"projected.pool/p{n}", SHARDS) == s) for s in range(SHARDS)]
"""One entity of each shard."""


class Nodes:
    """The nodes of one cluster, and the units that they have confirmed."""

    def __init__(self, journal, url):
        self.journal = journal
        self.url = url
        self.systems = {}
        self.tables = {}
        self.stacks = {}
        self.held = Counter()

    async def start(self, name, *projections):
        stack = self.stacks[name] = AsyncExitStack()
        system = ActorSystem(self.journal, name=name, shards=SHARDS, entities=[Pool])
        self.systems[name] = await stack.enter_async_context(system)
        if projections:
            self.tables[name] = await stack.enter_async_context(Projections(system, self.url, projections))
        await system.served()

    async def stop(self, name):
        self.systems.pop(name, None)
        self.tables.pop(name, None)
        await self.stacks.pop(name).aclose()

    async def write(self, name):
        with actorkit.writes() as written:
            await asyncio.gather(*(self.systems[name].get(Pool, id).reserve(1) for id in IDS))
        self.held.update(IDS)
        return written.token

    async def check(self, name, table):
        """Write to every shard, and expect all of it in this node's version."""
        tables = self.tables[name]
        await tables.caught_up(table, await self.write(name), deadline_s=PATIENCE_S)
        found = await rows(tables, tables.table(table).name)
        assert {row["pool"]: row["held"] if table is Occupancy else row["doubled"] / 2 for row in found} == self.held
