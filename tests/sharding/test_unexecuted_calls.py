"""A call that had no effect ends in ``Unavailable``, on whichever node it has waited."""

import asyncio
from collections import Counter

import pytest

from actorkit import OutcomeUnknown, Overloaded, Unavailable, atomically
from actorkit.persistence.activating.activation import Activator
from tests.transactions.bank import Wallet

pytestmark = pytest.mark.thorough

DEADLINES_S = [0.03, 0.1, 0.25, 1.0, 5.0]


async def outcomes_of(cluster, make, count, deadlines_s=DEADLINES_S):
    """Make calls on node-1, at different phases of the deadlines' ticks. Return the class of each error, or None."""
    node = cluster.node("node-1")

    async def call(n):
        await asyncio.sleep(n * 0.0137)
        try:
            await make(node.system, n, deadlines_s[n % len(deadlines_s)])
        except (OutcomeUnknown, Overloaded, Unavailable) as error:
            return type(error)

    return await asyncio.gather(*(cluster.world.loop.start_in(node.process, call(n), name="c") for n in range(count)))


def deposit(system, n, deadline_s):
    return system.get(Wallet, f"w{n}").deposit.options(deadline_s=deadline_s)(1)


def transfer(system, n, deadline_s):
    return atomically(*(system.get(Wallet, f"{name}{n}").deposit(1) for name in "vw"), deadline_s=deadline_s)


@pytest.mark.parametrize("make", [deposit, transfer])
@pytest.mark.parametrize("is_active", [False, True])
async def test_calls_during_an_outage_of_the_database(simulated_cluster, make, is_active):
    cluster = await simulated_cluster(Wallet, nodes=3)
    await asyncio.sleep(1)
    await transfer(cluster, "-first", 5)
    if is_active:
        await asyncio.gather(*(transfer(cluster, n, 5) for n in range(20)))
    cluster.begin("store_unreachable")
    await asyncio.sleep(10)
    assert Counter(await outcomes_of(cluster, make, 20)) == {Unavailable: 20}
    await cluster.heal()
    for n in range(20):
        assert await cluster.surely(cluster.get(Wallet, f"w{n}").balance) == is_active


def transfer_of_three(system, n, deadline_s):
    return atomically(*(system.get(Wallet, f"{name}{n}").deposit(1) for name in "uvw"), deadline_s=deadline_s)


@pytest.mark.parametrize("make", [transfer, transfer_of_three])
@pytest.mark.parametrize("nodes", [1, 3])
async def test_transactions_whose_last_entity_is_not_activated_in_time(simulated_cluster, monkeypatch, nodes, make):
    cluster = await simulated_cluster(Wallet, nodes=nodes)
    await asyncio.sleep(1)
    await transfer(cluster, "-first", 5)
    await asyncio.gather(*(cluster.get(Wallet, f"{name}{n}").balance() for n in range(30) for name in "uv"))
    activate = Activator.activate_many

    async def activate_late(self, group):
        await asyncio.sleep(8)
        await activate(self, group)

    monkeypatch.setattr(Activator, "activate_many", activate_late)
    # The activation queue rejects some calls early, which also says that they were not executed.
    assert set(await outcomes_of(cluster, make, 30, [0.1, 0.25, 0.7, 1.0, 1.5, 5.0])) - {Overloaded} == {Unavailable}
    monkeypatch.undo()
    await asyncio.sleep(20)
    assert [await cluster.get(Wallet, f"{name}{n}").balance() for n in range(30) for name in "uvw"] == [0] * 90


@pytest.mark.parametrize("make", [deposit, transfer])
async def test_no_call_that_took_effect_ends_in_unavailable(simulated_cluster, make):
    cluster = await simulated_cluster(Wallet, nodes=3)
    await asyncio.sleep(1)
    await transfer(cluster, "-first", 5)
    calls = asyncio.ensure_future(outcomes_of(cluster, make, 60, [0.025, 0.03, 0.04, 0.06, 1.0]))
    await asyncio.sleep(0.4)
    cluster.begin("store_unreachable", "node-2")
    outcomes = await calls
    await cluster.heal()
    assert {None, Unavailable} <= set(outcomes)
    for n, outcome in enumerate(outcomes):
        balance = await cluster.surely(cluster.get(Wallet, f"w{n}").balance)
        assert outcome is OutcomeUnknown or balance == (outcome is None)
