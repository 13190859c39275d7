"""Transactions whose entities must be activated first."""

import asyncio

import pytest

from actorkit import atomically
from actorkit.persistence.activating.activation import Activator
from tests.transactions.bank import Wallet

pytestmark = pytest.mark.thorough


async def test_the_entities_of_a_transaction_on_one_node_share_one_read(simulated_cluster, monkeypatch):
    cluster = await simulated_cluster(Wallet, nodes=1)
    await atomically(cluster.get(Wallet, "a").deposit(1), cluster.get(Wallet, "b").deposit(1))
    groups = []
    activate = Activator.activate_many

    async def note_group(self, group):
        groups.append(len(group))
        await activate(self, group)

    monkeypatch.setattr(Activator, "activate_many", note_group)
    await atomically(*(cluster.get(Wallet, f"w{n}").deposit(1) for n in range(8)))
    assert groups == [8]


@pytest.mark.verifies("P9")
async def test_a_hop_that_waits_too_long_is_sent_back_before_a_slow_network_puts_its_sender_in_doubt(
    simulated_cluster, monkeypatch
):
    cluster = await simulated_cluster(Wallet, nodes=2)
    await asyncio.sleep(1)
    await atomically(cluster.get(Wallet, "a").deposit(1), cluster.get(Wallet, "b").deposit(1))
    near, far = (node.system for node in cluster.world.nodes)
    held = next(f"a{n}" for n in range(99) if near.owner_of(Wallet, f"a{n}") == near.node)
    cold = next(f"b{n}" for n in range(99) if near.owner_of(Wallet, f"b{n}") == far.node)
    await cluster.get(Wallet, held).balance()
    activate = Activator.activate_many
    send_replies = far.clustering.incoming.send_replies

    async def activate_late(self, group):
        await asyncio.sleep(3)
        await activate(self, group)

    def send_replies_late():
        asyncio.get_running_loop().call_later(0.4, send_replies)

    monkeypatch.setattr(Activator, "activate_many", activate_late)
    monkeypatch.setattr(far.clustering.incoming, "send_replies", send_replies_late)
    await atomically(cluster.get(Wallet, held).deposit(1), cluster.get(Wallet, cold).deposit(1), deadline_s=10)
    assert near.counters.transaction_retries + far.counters.transaction_retries > 0
    assert near.counters.transaction_doubts == 0
