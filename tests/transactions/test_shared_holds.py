"""Readers do not wait for each other, a writer is not starved, and an exclusive query is named. On virtual time."""

import asyncio
from unittest.mock import patch

import pytest

from actorkit import atomically
from actorkit.testing.simulation import NodeSettings, World
from actorkit.testing.simulation.store import StoreSettings
from tests.transactions.bank import Wallet

pytestmark = pytest.mark.thorough

PAYERS = 32
ROUNDS = 8


def timed(work, partitions=1, **options):
    """Return the result of ``work(system)``, its virtual seconds, and the warnings about queries."""

    async def story(world):
        await world.up()
        node = world.node("node-1")
        began_s = world.loop.now_s
        result = await world.spawn(node.process, work(node.system), name="work")
        return result, world.loop.now_s - began_s

    with patch("actorkit.transactions.coordinator._log") as log:
        result, took_s = World(
            1, NodeSettings(entities=[Wallet], **options), store=StoreSettings(partitions=partitions)
        ).run(story)
    return result, took_s, [str(each) for each in log.warning.call_args_list]


async def pay(tx, payer, prices):
    if prices:
        await tx.get(Wallet, prices).balance()
    tx.add(tx.get(Wallet, payer).deposit(-1), tx.get(Wallet, "shop").deposit(1))


async def all_pay(system, prices, *, with_transact=True, rounds=ROUNDS):
    async def payer(name):
        for _ in range(rounds):
            if with_transact:
                await system.transact(pay, name, prices, deadline_s=60)
            else:
                calls = system.get(Wallet, name).deposit(-1), system.get(Wallet, "shop").deposit(1)
                await atomically(*calls, system.get(Wallet, prices).balance(), deadline_s=60)

    await asyncio.gather(*(payer(f"payer-{n}") for n in range(PAYERS)))


@pytest.mark.parametrize("prices", ["prices", "tariff"], ids=["named before the shop", "named after the shop"])
def test_payments_that_read_one_price_list_do_not_run_one_at_a_time(prices):
    _, plain_s, _ = timed(lambda system: all_pay(system, ""))
    _, reading_s, warnings = timed(lambda system: all_pay(system, prices))
    assert reading_s < 4 * plain_s
    assert warnings == []


def test_a_writer_waits_only_for_the_readers_that_came_before_it():
    async def work(system):
        now = asyncio.get_running_loop().time
        paying = asyncio.ensure_future(all_pay(system, "prices", rounds=20))
        waits_s = []
        while not paying.done():
            await asyncio.wait([paying], timeout=0.05)
            began_s = now()
            await system.get(Wallet, "prices").note("changed")
            waits_s.append(now() - began_s)
        paying.result()
        return waits_s

    waits_s, _, _ = timed(work)
    assert len(waits_s) > 3
    assert max(waits_s) < 0.1


def test_snapshots_share_an_entity_while_they_wait_for_a_later_one():
    async def work(system):
        a, z = system.get(Wallet, "a"), system.get(Wallet, "z")
        await atomically(a.deposit(1), z.deposit(1))
        # The reply of z waits for this commit, and with it the first snapshot.
        depositing = z.deposit.begin(1)
        first = asyncio.ensure_future(atomically(a.balance(), z.balance()))
        await asyncio.sleep(0.0005)
        assert await a.balance() == 1
        assert await atomically(a.balance(), a.notes()) == (1, [])
        assert not first.done()
        assert await first == (1, 2)
        await depositing

    timed(work)


def test_a_convoy_holds_a_price_list_once_for_all_its_payments():
    _, plain_s, _ = timed(lambda system: all_pay(system, ""))
    _, reading_s, warnings = timed(lambda system: all_pay(system, "prices", with_transact=False))
    assert reading_s < 2 * plain_s
    assert warnings == []


def test_a_query_that_atomically_holds_alone_gets_one_warning_with_the_remedy(without_convoys):
    _, _, [warning] = timed(lambda system: all_pay(system, "prices", with_transact=False, rounds=4))
    assert "transactions.Wallet/prices" in warning
    assert "system.transact" in warning


def test_a_journal_with_partitions_holds_reads_alone_and_says_so():
    async def work(system):
        await all_pay(system, "prices", rounds=4)
        return await system.get(Wallet, "shop").balance()

    paid, _, [warning] = timed(work, partitions=2)
    assert paid == 4 * PAYERS
    assert "cannot share it" in warning


@pytest.mark.parametrize(("callers", "rounds"), [(8, 20), (60, 1)])
def test_callers_that_count_up_one_counter_all_get_their_turn(callers, rounds):
    async def take_number(tx):
        number = await tx.get(Wallet, "counter").balance()
        tx.add(tx.get(Wallet, "counter").deposit(1))
        return number

    async def work(system):
        async def caller():
            return [await system.transact(take_number) for _ in range(rounds)]

        return await asyncio.gather(*(caller() for _ in range(callers)))

    numbers, _, _ = timed(work)
    assert sorted(each for own in numbers for each in own) == list(range(callers * rounds))
