"""Transactions that run at the same time share commits. These tests run on virtual time."""

import asyncio

from actorkit import atomically
from actorkit.journal.memory import MemoryJournal
from tests.support.waiting import until
from tests.transactions.purses import Purse, balances


class Paused(MemoryJournal):
    """Notes the purses of each batch. While ``is_open`` is clear, a batch waits."""

    def __init__(self):
        super().__init__()
        self.batches = []
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def append(self, batch):
        self.batches.append(sorted(each.stream.partition("/")[2] for each in batch))
        await self.is_open.wait()
        return await super().append(batch)


async def test_a_transaction_that_waited_for_a_commit_is_decided_in_the_next_one(actor_system):
    journal = Paused()
    system = await actor_system(Purse, journal=journal)
    a, b, x, y, z = purses = [system.get(Purse, id) for id in "abxyz"]
    await atomically(*[each.move(1) for each in purses])
    journal.batches.clear()
    journal.is_open.clear()
    calls = [x.move.begin(1)]
    await until(lambda: journal.batches)
    calls.append(asyncio.create_task(atomically(a.move(1), z.move(1))))
    await asyncio.sleep(0.01)
    calls.append(b.move.begin(1))
    calls.append(asyncio.create_task(atomically(b.move(1), y.move(1))))
    journal.is_open.set()
    await asyncio.gather(*calls)
    assert journal.batches == [["x"], ["b", "z"], ["a", "y"], ["b"]]


async def test_a_busy_node_keeps_the_order_of_one_callers_transactions_and_commands(actor_system):
    journal = Paused()
    system = await actor_system(Purse, journal=journal)
    crowd = [system.get(Purse, f"crowd-{number}") for number in range(40)]
    a, z = system.get(Purse, "a"), system.get(Purse, "z")
    await atomically(a.move(1), z.move(1))
    await asyncio.gather(*[each.coins() for each in crowd])
    await asyncio.gather(*[each.move(1) for each in crowd])
    assert len(journal.batches[-1]) == len(crowd), "the node is busy"
    replies = await asyncio.gather(
        a.move(10),
        atomically(a.move(100), z.move(1)),
        a.move(1000),
    )
    assert replies == [11, (111, 2), 1111]
    assert await balances(system, "az") == [1111, 2]
