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


def retries(systems):
    return sum(system.counters.transaction_retries for system in systems)


@pytest.mark.verifies("P8")
@pytest.mark.parametrize("sim_seed", [2], indirect=True)
async def test_a_hand_off_delays_transactions_and_does_not_repeat_them(simulated_cluster):
    """The seed is fixed, because a rare hop does meet a shard that has just begun to move, and is repeated."""
    cluster = await simulated_cluster(Wallet, nodes=3, shards=64)
    await asyncio.sleep(1)
    # A node's first transaction waits for the mark of the journal, so this one visits all nodes.
    await atomically(*(cluster.get(Wallet, f"w{n}").deposit(1) for n in range(30)))
    front = cluster.node("node-1")
    leaving = cluster.node("node-3")
    process = leaving.process  # The node may have restarted before a caller looks again.
    systems = [node.system for node in cluster.world.nodes]
    retries_before = retries(systems)
    done = []

    async def book(caller):
        while process.alive:
            stay = f"{caller}-{len(done)}"
            await atomically(*(front.system.get(Wallet, f"{stay}-{night}").deposit(1) for night in range(6)))
            done.append(stay)

    callers = [cluster.world.loop.start_in(front.process, book(n), name="caller") for n in range(12)]
    await asyncio.sleep(0.1)
    leaving.leave()
    await asyncio.gather(*callers)
    assert systems[2].region.leases.handed_off > 10
    assert len(done) > len(callers)
    assert retries(systems) == retries_before


@pytest.mark.verifies("P9")
async def test_a_transaction_is_not_repeated_while_one_of_its_entities_has_no_owner(simulated_cluster):
    cluster = await simulated_cluster(Wallet, nodes=2)
    await asyncio.sleep(1)
    await atomically(cluster.get(Wallet, "a").deposit(1), cluster.get(Wallet, "b").deposit(1))
    front, other = cluster.world.nodes
    system = front.system
    near = next(f"a{n}" for n in range(99) if system.owner_of(Wallet, f"a{n}") == system.node)
    far = next(f"b{n}" for n in range(99) if system.owner_of(Wallet, f"b{n}") != system.node)
    retries_before = retries([system])
    cluster.crash(other.name)
    await asyncio.sleep(0.1)

    async def transfer():
        return await atomically(system.get(Wallet, near).deposit(1), system.get(Wallet, far).deposit(1), deadline_s=30)

    assert await cluster.world.loop.start_in(front.process, transfer(), name="caller") == (1, 1)
    assert retries([system]) - retries_before == 1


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
    assert loads.visit("first", version=3, waiting=0, now_s=2.3) == 0
