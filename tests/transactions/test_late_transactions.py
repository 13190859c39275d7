"""A transaction that is late costs its entities no more than its own work."""

import asyncio

import pytest

from actorkit import atomically
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.forwarding import ForwardingStore
from actorkit.transactions.hops import HOLD_S
from tests.transactions.bank import Wallet

pytestmark = pytest.mark.thorough


class SlowJournal(ForwardingStore):
    """Takes virtual time for each activation, and for each commit that decides a transaction."""

    activation_s = 0.0
    decision_s = 0.0
    acquisition_s = 0.0

    async def acquire(self, shards, **options):
        await asyncio.sleep(self.acquisition_s)
        return await self.inner.acquire(shards, **options)

    async def read_starts(self, streams, **options):
        await asyncio.sleep(self.activation_s)
        return await self.inner.read_starts(streams, **options)

    async def append(self, batch):
        if any(append.promises for append in batch):
            await asyncio.sleep(self.decision_s)
        return await self.inner.append(batch)


async def test_the_last_entity_refuses_a_hop_whose_holder_is_about_to_give_up(actor_system):
    journal = SlowJournal(MemoryJournal())
    system = await actor_system(Wallet, journal=journal)
    first, other, last = (system.get(Wallet, name) for name in "abe")
    await atomically(first.deposit(1), other.deposit(1))
    journal.activation_s = 0.9 * HOLD_S
    journal.decision_s = 0.3 * HOLD_S

    assert await atomically(first.deposit(1), last.deposit(1), deadline_s=60) == (2, 1)

    counters = system.region.services.counters
    assert counters.transaction_retries == 1
    assert counters.transaction_doubts == 0
    assert counters.settlements == 0


@pytest.mark.verifies("P9")
async def test_a_transaction_waits_for_a_shard_whose_epoch_is_being_raised(actor_system):
    journal = SlowJournal(MemoryJournal())
    system = await actor_system(Wallet, journal=journal)
    first, last = (system.get(Wallet, name) for name in "ae")
    await atomically(first.deposit(1), last.deposit(1))
    shard = system.region.shard_of("transactions.Wallet/e")
    assert shard is not system.region.shard_of("transactions.Wallet/a")
    journal.acquisition_s = 0.1 * HOLD_S
    shard.raise_epoch(shard.epoch)

    assert await atomically(first.deposit(1), last.deposit(1)) == (2, 2)

    assert system.region.services.counters.transaction_retries == 0
