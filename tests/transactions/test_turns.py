"""A transaction's time on a busy node follows from its turns of the event loop, so they must not grow with its size."""

import asyncio

import pytest

from actorkit import Rejected, atomically
from actorkit.transactions.api import CALLS_MAX
from actorkit.transactions.holds import Holds
from actorkit.transactions.participant import Participant
from tests.sharding.slow_world import Quote, names, offer, run
from tests.transactions.bank import Wallet

NAMES = [f"w{n:02}" for n in range(CALLS_MAX)]


class Turns:
    """Counts the turns of the loop in which any entity takes one step of the protocol."""

    def __init__(self, monkeypatch, step):
        self.steps = 0
        self.count = 0
        self._is_counted = False
        original = getattr(Participant, step)

        def counted(participant, *args):
            self.steps += 1
            if not self._is_counted:
                self._is_counted = True
                self.count += 1
                asyncio.get_running_loop().call_soon(self._end_turn)
            original(participant, *args)

        monkeypatch.setattr(Participant, step, counted)

    def _end_turn(self):
        self._is_counted = False


async def with_active_wallets(simulated_cluster, nodes):
    cluster = await simulated_cluster(Wallet, nodes=nodes, shards=16)
    await asyncio.sleep(1)
    await atomically(*(cluster.get(Wallet, name).deposit(1) for name in NAMES))
    await asyncio.sleep(1)
    return cluster


@pytest.mark.verifies("P8")
@pytest.mark.parametrize("nodes", [1, 3])
async def test_the_largest_transaction_needs_a_few_turns_on_each_node(simulated_cluster, monkeypatch, nodes):
    cluster = await with_active_wallets(simulated_cluster, nodes)
    there = Turns(monkeypatch, "_run")
    back = Turns(monkeypatch, "_conclude")
    assert await atomically(*(cluster.get(Wallet, name).deposit(1) for name in NAMES)) == (2,) * CALLS_MAX
    assert there.steps == CALLS_MAX
    assert there.count <= 2 * nodes
    assert back.steps == CALLS_MAX - 1
    assert back.count <= 2 * nodes


async def test_a_rejection_at_the_end_frees_all_entities_in_one_turn(simulated_cluster, monkeypatch):
    cluster = await with_active_wallets(simulated_cluster, 1)
    back = Turns(monkeypatch, "_conclude")
    deposits = [cluster.get(Wallet, name).deposit(1) for name in NAMES[:-1]]
    with pytest.raises(Rejected):
        await atomically(*deposits, cluster.get(Wallet, NAMES[-1]).withdraw(2))
    assert back.count == 1
    assert [await cluster.get(Wallet, name).balance() for name in NAMES] == [1] * CALLS_MAX
    assert not cluster.node("node-1").system.region.services.provided(Holds).senders


@pytest.mark.thorough
@pytest.mark.verifies("P9")
def test_a_burst_of_large_transactions_fails_no_call_to_other_entities():
    def quotes(system, number):
        return [system.get(Quote, f"{number}-{name}") for name in NAMES]

    async def activate(system, number):
        await atomically(*(quote.price_quickly() for quote in quotes(system, number)))

    async def price_all(system, number):
        await atomically(*(quote.price() for quote in quotes(system, number)), deadline_s=60)

    async def price_another(system, number):
        await system.get(Quote, str(number % 20)).price_quickly()

    async def story(world):
        (node,) = world.nodes
        await offer(world, node, activate, rate=16, seconds=1)
        others = asyncio.ensure_future(offer(world, node, price_another, rate=10, seconds=12))
        await asyncio.sleep(2)
        burst = await offer(world, node, price_all, rate=16_000, seconds=0.001)
        return burst + await others

    assert set(names(run(story))) == {"answered"}
