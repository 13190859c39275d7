"""The bytes that a transaction writes grow with its calls, in its records and in its promises."""

import asyncio
import gc

import pytest

from actorkit import atomically
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.calls import Call
from actorkit.testing import ActorSystems
from tests.costs.counting import counted_calls, stored_bytes
from tests.support.watching import no_time_to_watch
from tests.transactions.bank import TooLittle, Wallet

pytestmark = pytest.mark.thorough


def bytes_per_entity(width, *, is_rejected):
    """Return the bytes of each record and of each promise."""
    promises = []

    class Counting(MemoryJournal):
        async def append(self, batch):
            promises.extend(len(promise.body) for each in batch for promise in each.promises)
            return await super().append(batch)

    async def book(systems):
        journal = Counting()
        system = await systems(Wallet, journal=journal)
        wallets = [system.get(Wallet, f"hotel-17/night-{number:02}") for number in range(width)]
        last = wallets[-1].withdraw(1) if is_rejected else wallets[-1].note("x" * 120)
        booking = atomically(*(each.note("x" * 120) for each in wallets[:-1]), last, idempotency_key="stay")
        if is_rejected:
            with pytest.raises(TooLittle):
                await booking
        else:
            await booking
        await atomically(*(each.balance() for each in wallets))
        return (await stored_bytes(journal)).total() / width, sum(promises) / len(promises)

    systems = ActorSystems()
    return systems.run(book(systems))


@pytest.mark.parametrize("is_rejected", [False, True])
def test_an_entity_costs_about_as_much_among_64_as_among_4(is_rejected):
    record_of_4, promise_of_4 = bytes_per_entity(4, is_rejected=is_rejected)
    record_of_64, promise_of_64 = bytes_per_entity(64, is_rejected=is_rejected)
    assert record_of_64 <= 1.3 * record_of_4
    assert promise_of_64 <= 1.3 * promise_of_4


async def test_the_hops_of_a_finished_transaction_are_freed(actor_system):
    system = await actor_system(Wallet)
    await atomically(*(system.get(Wallet, f"freed-{number}").note("x") for number in range(64)))
    await asyncio.sleep(0.1)
    gc.collect()
    assert [each.pid for each in gc.get_objects() if type(each) is Call and each.pid.id.startswith("freed-")] == []


def calls_of_a_read(notes):
    """Count the Python calls of a payment that reads a number from an entity with so many notes."""

    async def pay(tx):
        tx.add(tx.get(Wallet, "shop").deposit(await tx.get(Wallet, "prices").balance()))

    async def measure(systems):
        journal = MemoryJournal()
        system = await systems(Wallet, journal=journal)
        await asyncio.gather(*(system.get(Wallet, "prices").note(str(number)) for number in range(notes)))
        await system.transact(pay)
        await asyncio.sleep(60)
        before = (await stored_bytes(journal)).total()
        with counted_calls() as calls:
            for _ in range(10):
                await system.transact(pay)
        return calls, (await stored_bytes(journal)).total() - before

    systems = ActorSystems()
    # As in ``counting.measure``: a busy node has no time to watch calls for direct changes.
    with no_time_to_watch():
        return systems.run(measure(systems))


def test_a_checked_read_costs_the_same_with_ten_times_the_state():
    small_calls, small_bytes = calls_of_a_read(60)
    large_calls, large_bytes = calls_of_a_read(600)
    assert 0 < large_calls.total() <= 1.1 * small_calls.total()
    assert 0 < large_bytes <= 1.1 * small_bytes


def cost_of_a_member(members):
    """Return the Python calls and the stored bytes of each order in convoys of this size."""

    async def measure(systems):
        journal = MemoryJournal()
        system = await systems(Wallet, journal=journal)
        nights = [system.get(Wallet, f"night-{number}") for number in range(6)]

        def stays():
            return [atomically(*(each.deposit(1) for each in nights[n % 4 : n % 4 + 3])) for n in range(members)]

        await asyncio.gather(*stays())
        before = (await stored_bytes(journal)).total()
        convoys = system.region.services.counters.convoys
        with counted_calls() as calls:
            await asyncio.gather(*stays())
        assert system.region.services.counters.convoys == convoys + 1
        return calls.total() / members, ((await stored_bytes(journal)).total() - before) / members

    systems = ActorSystems()
    with no_time_to_watch():
        return systems.run(measure(systems))


def test_a_member_costs_no_more_in_a_convoy_of_ten_times_the_size():
    small_calls, small_bytes = cost_of_a_member(12)
    large_calls, large_bytes = cost_of_a_member(120)
    assert 0 < large_calls <= small_calls
    assert 0 < large_bytes <= 1.1 * small_bytes
