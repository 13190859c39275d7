"""Transactions during a rolling deploy, on virtual time."""

import asyncio
from collections import Counter
from random import Random

import pytest

from actorkit import atomically
from actorkit.transactions.order import Loads
from tests.support.tiers import slow_after
from tests.transactions.bank import Wallet


@pytest.mark.verifies("P8", "P24")
@pytest.mark.parametrize("seed", slow_after(1, range(2)))
async def test_a_rolling_deploy_fails_no_call_and_reloads_no_entity(simulated_cluster, seed):
    cluster, random = await simulated_cluster(Wallet, nodes=3, shards=16), Random(seed)
    names, expected, is_going = [f"w{n}" for n in range(8)], Counter(), True
    front = cluster.node("node-1")
    systems = [cluster.node(f"node-{n}").system for n in (1, 2, 3)]

    async def call():
        while is_going:
            one, other = random.sample(names, 2)
            chosen = random.choice([[one], ["hot"], [one, other], [one, other, "hot"]])
            calls = [front.system.get(Wallet, name).deposit(1) for name in chosen]
            await (calls[0] if len(calls) == 1 else atomically(*calls))
            expected.update(chosen)

    callers = [cluster.world.loop.start_in(front.process, call(), name="caller") for _ in range(12)]
    for node in (cluster.node("node-2"), cluster.node("node-3")):
        await asyncio.sleep(0.5)
        node.leave()
        while node.process.alive:
            await asyncio.sleep(0.05)
        await cluster.heal()
        systems.append(node.system)
    await asyncio.sleep(0.5)
    is_going = False
    await asyncio.gather(*callers)
    assert {name: await cluster.get(Wallet, name).balance() for name in expected} == expected
    assert sum(system.region.leases.handed_off for system in systems) >= 8
    assert sum(system.region.services.counters.settlements for system in systems) == 0


async def test_the_oldest_transaction_goes_first_at_a_held_entity(simulated_cluster):
    cluster = await simulated_cluster(Wallet)
    node = cluster.node("node-1")
    a, b, c, d = (node.system.get(Wallet, name) for name in "abcd")

    async def transfer(one, other, after_s):
        await asyncio.sleep(after_s)
        return await atomically(one.deposit(1), other.deposit(1))

    async def run():
        await atomically(a.deposit(0), b.deposit(0), c.deposit(0), d.deposit(0))
        # The second waits at its first entity, and reaches b after the younger ones.
        pairs = [(a, d), (a, b), *[(b, c)] * 6]
        return await asyncio.gather(*(transfer(*pair, n * 1e-5) for n, pair in enumerate(pairs)))

    _, (_, oldest), *younger = await cluster.world.loop.start_in(node.process, run(), name="callers")
    assert sum(at_b < oldest for at_b, _ in younger) <= 2


def test_a_new_owner_starts_from_the_level_that_callers_know():
    loads = Loads()
    assert loads.visit("idle", version=9, waiting=0, now_s=0.0, known=3) == 0
    loads.taken_over(10.0)
    assert loads.visit("hot", version=9, waiting=0, now_s=10.1, known=3) == 3
    assert loads.visit("hot", version=10, waiting=0, now_s=11.2, known=3) == 3
    assert loads.visit("idle", version=9, waiting=0, now_s=20.0, known=3) == 0


def test_a_queue_moves_a_held_entity_back_for_a_while():
    loads = Loads()
    assert loads.visit("last", version=1, waiting=9, now_s=0.0) == 0
    assert loads.visit("first", version=1, waiting=9, now_s=0.5, holds=True) == 1
    assert loads.visit("first", version=2, waiting=0, now_s=1.2) == 1
    assert loads.visit("first", version=3, waiting=0, now_s=1.6) == 0
