"""The wallet example on node processes and three replicated partitions, while nodes and servers fail."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from itertools import count
from random import Random

import aiohttp
import pytest
from aiohttp import web

from tests.partitions.cards import SHARDS, Card, settled_shards, top_up
from tests.partitions.customers import PARTITIONS, Customers
from tests.partitions.servers import Servers, running_servers
from tests.processes.freezing import freeze
from tests.replication.kit import cli
from tests.replication.pair import sql
from tests.support.partitions import create_journal
from tests.support.waiting import until
from tests.wallet.nodes import SETTINGS, Node, node

pytestmark = pytest.mark.slow

HOME = 0


class Service:
    """The nodes and servers. Each fault returns when all customers are served again."""

    def __init__(self, servers: list[Servers], session: aiohttp.ClientSession, stack: AsyncExitStack) -> None:
        self.servers = servers
        self.url = create_journal([each.url for each in servers], shards=SHARDS, standby=True)
        self.nodes: dict[str, Node] = {}
        self.customers = Customers(self.nodes, session)
        self._stack = stack
        self._names = (f"n{number}" for number in count())

    async def add_node(self) -> None:
        name = next(self._names)
        routes = [web.post("/top-ups", top_up), web.get("/settled-shards", settled_shards)]
        started = node(self.url, name, entities=[Card], routes=routes)
        self.nodes[name] = await self._stack.enter_async_context(started)

    async def is_at_rest(self) -> bool:
        counts = [(await each.get("/settled-shards")).body["count"] for each in self.nodes.values()]
        return all(counts) and sum(counts) == SHARDS

    async def kill_node(self, *, without: int | None = None) -> None:
        process = self.nodes.pop(next(iter(self.nodes))).process
        assert process.is_alive()
        process.kill()
        await self.customers.go_on(without=without)
        await self.add_node()
        await self.customers.go_on(without=without)

    async def freeze_node(self) -> None:
        frozen = self.nodes.pop(name := next(iter(self.nodes)))
        await freeze(frozen.process.pid, self.url)
        await self.customers.go_on()
        os.kill(frozen.process.pid, signal.SIGCONT)
        self.nodes[name] = frozen
        await self.customers.go_on()

    async def kill_primary(self, partition: int, *, and_node: bool = False) -> None:
        await asyncio.to_thread(self.servers[partition].primary.kill)
        await (self.kill_node(without=partition) if and_node else self._others_go_on(partition))
        await asyncio.to_thread(self.servers[partition].primary.start)
        await self.customers.go_on()

    async def freeze_primary(self, partition: int) -> None:
        with self.servers[partition].primary.frozen():
            await self._others_go_on(partition)
        await self.customers.go_on()

    async def kill_standby(self, partition: int) -> None:
        await asyncio.to_thread(self.servers[partition].standby.kill)
        await self._others_go_on(partition)
        await asyncio.to_thread(self.servers[partition].standby.start)
        await self.customers.go_on()

    async def fail_over(self, partition: int) -> None:
        await asyncio.to_thread(self.servers[partition].primary.kill)
        await self._others_go_on(partition)
        await self.servers[partition].promote()
        await self.customers.go_on()

    async def replace_frozen_primary(self, partition: int) -> None:
        """The former primary wakes up, and does not know that it was replaced."""
        former = self.servers[partition].primary
        with former.frozen():
            await self.servers[partition].promote()
            await self.customers.go_on()
        await self.customers.go_on()
        await asyncio.to_thread(former.kill)

    async def _others_go_on(self, partition: int) -> None:
        # The outage outlasts the nodes' leases, which only home renews.
        await asyncio.sleep(SETTINGS.cluster.lease_s)
        await self.customers.go_on(without=partition)


@asynccontextmanager
async def wallet_service(*, nodes: int) -> AsyncIterator[Service]:
    """Serves customers during the block. Then checks the money, and that no partition keeps a leftover."""
    async with AsyncExitStack() as stack:
        servers = [stack.enter_context(running_servers()) for _ in range(PARTITIONS)]
        await asyncio.gather(*(each.synchronous() for each in servers))
        service = Service(servers, await stack.enter_async_context(aiohttp.ClientSession()), stack)
        for _ in range(nodes):
            await service.add_node()
        async with asyncio.TaskGroup() as group:
            await service.customers.start(group)
            await service.customers.go_on()
            yield service
            await service.customers.finish()
        assert all(each.process.is_alive() for each in service.nodes.values())
        for each in servers:
            for table in ("message", "promise", "note"):
                is_empty = partial(sql, each.primary, f"SELECT count(*) = 0 FROM actorkit.{table}")
                await until(is_empty, f"the table {table} is empty")
        verified = await cli("journal", "verify", service.url)
        assert verified.exit_code == 0, verified.output
        print(f"\nfinished: {dict(service.customers.done)}")


@pytest.mark.heavy
@pytest.mark.timeout(600)
async def test_the_money_is_exact_while_nodes_and_servers_fail() -> None:
    async with wallet_service(nodes=2) as service:
        await service.freeze_primary(HOME)
        await service.freeze_primary(1)
        await service.kill_primary(2, and_node=True)
        await service.fail_over(1)
        await service.fail_over(HOME)


@pytest.mark.long
@pytest.mark.timeout(1800)
async def test_the_money_is_exact_after_every_fault_of_every_partition(sim_seed: int) -> None:
    async with wallet_service(nodes=3) as service:
        of_servers = service.kill_primary, service.freeze_primary, service.kill_standby, service.fail_over
        faults = [
            partial(fault, n) for fault in (*of_servers, service.replace_frozen_primary) for n in range(PARTITIONS)
        ]
        faults += [service.kill_node, service.freeze_node, partial(service.kill_primary, 1, and_node=True)] * 2
        for fault in Random(sim_seed).sample(faults, len(faults)):
            # A shard that is between two owners when home fails stays unavailable.
            await until(service.is_at_rest, "no shard is moving")
            print(fault)
            await fault()


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_a_partition_fails_over_while_home_is_frozen() -> None:
    async with wallet_service(nodes=2) as service:
        former = service.servers[1].primary
        with service.servers[HOME].primary.frozen():
            await asyncio.sleep(SETTINGS.cluster.lease_s)
            with former.frozen():
                await service.servers[1].promote()
            # The promoted server is used only after a comparison with home's record of its commits.
            done = service.customers.done
            goal = done["deposits", (2,)] + 3
            await until(lambda: done["deposits", (2,)] >= goal, "the third partition goes on")
        await service.customers.go_on()
        await asyncio.to_thread(former.kill)
