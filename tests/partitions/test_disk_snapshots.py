"""Servers come back from disk snapshots under running processes, on one database and on partitions."""

import asyncio
from contextlib import AsyncExitStack, suppress

import aiohttp
import pytest
from aiohttp import web

from actorkit import atomically
from actorkit.errors import JournalError, JournalUnavailable
from actorkit.journal.postgres.partitions.counters import Counters
from examples.wallet.http import to_cents
from tests.partitions.cards import SHARDS, Card, ids_in, top_up
from tests.partitions.customers import Customers
from tests.partitions.life_cycle import created, dump, eventually, fails, load, on, opened, succeeds, write
from tests.replication.disks import start_from_snapshot, take_snapshot
from tests.replication.kit import cli
from tests.support.partitions import create_journal, schema_urls
from tests.support.postgres import running_server
from tests.support.waiting import until
from tests.transactions import purses
from tests.wallet.nodes import node

pytestmark = [pytest.mark.slow, pytest.mark.short_lease]


@pytest.mark.heavy
@pytest.mark.parametrize("number", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.slow)])
async def test_a_loss_that_no_counter_shows_is_refused_by_all_once_its_writer_returns(postgres, monkeypatch, number):
    # The server fails before the counter is raised.
    monkeypatch.setattr(Counters, "start", lambda self: None)
    with running_server() as server:
        urls = created(*[server if each == number else postgres for each in range(2)])
        async with opened(urls[0]) as running:
            assert await write(running, number) == 1

            # A crash that loses nothing is accepted.
            server.stop()
            await asyncio.to_thread(server.start)
            assert await eventually(lambda: write(running, number)) == 2

            await take_snapshot(server)
            assert await write(running, number) == 3
            await start_from_snapshot(server)

            async def is_refused():
                with suppress(JournalError):
                    await running.read_log(number, after=0, limit=9)
                return (await cli("journal", "check", urls[0])).exit_code

            await until(is_refused)
            with pytest.raises(JournalUnavailable, match=f"partition {number}, which has lost commits"):
                await running.read_log(number, after=0, limit=9)
            assert "lost commits" in await fails("check", urls[0])
            await succeeds("accept-loss", urls[0], number, "--yes")
            assert await eventually(lambda: write(running, number)) == 3


class Payers(Customers):
    """Customers who only make transactions. They expect no balance, because a snapshot loses acknowledged transfers."""

    async def start(self, group):
        for wallet in self._paying:
            await self._deposit(wallet, 1_000_00)
        work = [(self.snapshots, (0,)), *((self.transactions, (one, (one + 1) % 3)) for one in range(3))]
        self.done.update({(way.__name__, needs): 0 for way, needs in work})
        self._tasks = [group.create_task(self._repeat(*each)) for each in work]

    async def finish(self):
        self._is_ending = True
        await until(lambda: all(task.done() for task in self._tasks), "every transfer ends")
        answer = await self._ask(f"/balances?wallets={','.join(self._paying)}")
        assert to_cents(answer.body["total"]) == len(self._paying) * 1_000_00


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.verifies("P24", "a disk snapshot")
@pytest.mark.parametrize("partitions", [1, 3])
async def test_the_wallets_total_is_exact_through_disk_snapshots(partitions):
    """The partitions share one server, so that they go back together."""
    async with AsyncExitStack() as stack:
        server = stack.enter_context(running_server())
        url = server.url if partitions == 1 else create_journal(schema_urls(server, partitions), shards=SHARDS)
        async with AsyncExitStack() as running:
            nodes = {name: await running.enter_async_context(node(url, name)) for name in ("n0", "n1")}
            payers = Payers(nodes, await stack.enter_async_context(aiohttp.ClientSession()))
            async with asyncio.TaskGroup() as group:
                await payers.start(group)
                for _ in range(3):
                    await payers.go_on()
                    await take_snapshot(server)
                    await payers.go_on()
                    await start_from_snapshot(server)
                    if partitions > 1:
                        for number in range(partitions):
                            await succeeds("accept-loss", url, number, "--yes")
                await payers.go_on()
                await payers.finish()
            assert all(each.process.is_alive() for each in nodes.values())
        verified = await cli("journal", "verify", url)
        assert verified.exit_code == 0, verified.output


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_the_wallet_is_exact_while_one_partition_runs_from_a_disk_snapshot(postgres):
    """The auditors go on while the snapshot is refused. Then the operator brings back the latest state."""
    async with AsyncExitStack() as stack:
        server = stack.enter_context(running_server())
        urls = schema_urls(postgres, 3)
        urls[1] = on(server, urls[1])
        url = create_journal(urls, shards=SHARDS)
        async with AsyncExitStack() as running:
            options = {"entities": [Card], "routes": [web.post("/top-ups", top_up)]}
            nodes = {name: await running.enter_async_context(node(url, name, **options)) for name in ("n0", "n1")}
            customers = Customers(nodes, await stack.enter_async_context(aiohttp.ClientSession()))
            async with asyncio.TaskGroup() as group:
                await customers.start(group)
                await customers.go_on()
                await take_snapshot(server)
                await customers.go_on()
                server.stop()
                latest = server.data.rename(server.directory / "latest")
                server.data.mkdir()
                await start_from_snapshot(server)

                async def is_refused():
                    return "lost commits" in (await cli("journal", "check", url)).output

                await until(is_refused)
                await customers.go_on(without=1)
                latest.rename(server.directory / "snapshot")
                await start_from_snapshot(server)
                await customers.go_on()
                await customers.finish()
        await succeeds("verify", url)


@pytest.mark.heavy
@pytest.mark.parametrize("number", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.slow)])
async def test_verify_names_the_transactions_that_an_accepted_loss_has_split(postgres, number):
    """One case loses the deciding record, and the other loses the part."""
    urls = schema_urls(postgres, 2)
    create_journal(urls, shards=4)
    ids = [next(ids_in(partition, 2, "storage.purse", "p")) for partition in range(2)]

    async def move(*amounts):
        async with purses.node(urls[0]) as system:
            await atomically(*[system.get(purses.Purse, id).move(n) for id, n in zip(ids, amounts, strict=True)])

    await move(10, 10)
    text = await dump(postgres, urls[number])
    await move(-5, 5)
    await load(postgres, urls[number], text)
    assert "journal verify" in await succeeds("accept-loss", urls[0], number, "--yes")
    # A new event takes the place of the lost one.
    await move(1, 1)
    assert f"is half stored: storage.purse/{ids[number]} lacks event 2" in await fails("verify", urls[0])
