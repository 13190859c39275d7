"""Situations from public bug reports on transactions in other systems, and other adverse conditions."""

import asyncio
from dataclasses import dataclass

import pytest
from msgspec.structs import replace

from actorkit import HandlerFailed, OutcomeUnknown, Unavailable, atomically, command, query
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.testing.systems import ALONE
from tests.support.waiting import until
from tests.transactions.bank import Moved, TooLittle, Wallet

pytestmark = pytest.mark.thorough


@dataclass
class Receipt:
    cents: int

    def __post_init__(self):
        self.check()

    def check(self):
        """A test replaces this, as a deploy would."""


class Till(Wallet, name="transactions.Till"):
    @command
    def fill(self, coins: dict[str, int]) -> Receipt:
        self.emit(Moved(sum(coins.values())))
        return Receipt(self.state.cents)

    @query
    def skim(self) -> None:
        self.emit(Moved(-1))


class SlowJournal(FaultyJournal):
    """A journal whose commits take some virtual time."""

    commit_s = 0.005

    async def append(self, batch):
        await asyncio.sleep(self.commit_s)
        return await super().append(batch)


async def bank(actor_system, **options):
    """Return a system, its journal, and three wallets with 10 cents each."""
    journal = SlowJournal(MemoryJournal())
    system = await actor_system(Wallet, journal=journal, **options)
    wallets = [system.get(Wallet, name) for name in "abc"]
    await atomically(*(each.deposit(10) for each in wallets))
    return system, journal, wallets


def balances(wallets):
    return atomically(*(each.balance() for each in wallets))


async def test_transfers_in_opposite_directions_need_no_retry(actor_system):
    """https://github.com/dotnet/orleans/issues/5297"""
    system, _, (a, b, c) = await bank(actor_system)
    pairs = [(a, b), (b, a), (b, c), (c, b), (c, a), (a, c)] * 2
    await asyncio.gather(*(atomically(payer.withdraw(1), payee.deposit(1)) for payer, payee in pairs))
    assert await balances([a, b, c]) == (10, 10, 10)
    assert system.region.services.counters.transaction_retries == 0


async def test_concurrent_transactions_that_read_and_then_write_one_entity_all_commit(actor_system):
    """https://github.com/dotnet/orleans/issues/7093"""
    _, _, (a, b, _) = await bank(actor_system)
    replies = await asyncio.gather(*(atomically(a.balance(), b.deposit(1), a.deposit(1)) for _ in range(50)))
    assert sorted(replies) == [(n, n + 1, n + 1) for n in range(10, 60)]


@pytest.mark.parametrize("has_convoys", [False, True])
@pytest.mark.parametrize("error", [TooLittle, HandlerFailed])
async def test_a_failed_transaction_does_not_break_those_behind_it(actor_system, error, has_convoys, request):
    """https://github.com/dotnet/orleans/issues/7757 and https://github.com/dotnet/orleans/issues/9825"""
    if not has_convoys:
        request.getfixturevalue("without_convoys")
    _, _, (a, b, c) = await bank(actor_system)
    first, failed, third, fourth = await asyncio.gather(
        atomically(a.withdraw(1), c.deposit(1)),
        atomically(a.deposit(100), b.deposit(100), c.overdraw(200) if error is TooLittle else c.crash()),
        atomically(a.withdraw(1), c.deposit(1)),
        atomically(a.withdraw(1), b.deposit(1)),
        return_exceptions=True,
    )
    assert type(failed) is error
    assert first == (9, 11)
    if has_convoys:
        # The third waits for its convoy. Concurrent transactions have no promised order.
        assert (fourth, third) == ((8, 11), (7, 12))
    else:
        assert (third, fourth) == ((8, 12), (7, 11))


async def test_nobody_reads_a_state_that_is_rolled_back(actor_system):
    """https://github.com/dotnet/orleans/issues/5171"""
    system, journal, (a, b, _) = await bank(actor_system)
    journal.faults.append(BatchFault.HANG)
    deposit = asyncio.ensure_future(b.deposit(1))
    await until(lambda: journal.hung)
    aborted = asyncio.ensure_future(atomically(a.deposit(99), b.withdraw(99)))
    await until(lambda: any(entity.held is not None for entity in system.region.memory.here.values()))
    reads = asyncio.gather(a.balance(), balances([a, b]))
    assert system.view(Wallet.shown).get("a").value == 10
    await journal.release_hung()
    with pytest.raises(TooLittle):
        await aborted
    assert (await deposit, await reads) == (11, [10, (10, 11)])


async def test_an_entity_is_not_passivated_in_the_middle_of_a_transaction(actor_system):
    """https://github.com/dotnet/orleans/issues/5447"""
    settings = replace(ALONE, sharding=ShardingSettings(entities_max=2, passivate_after_s=0.01))
    system, journal, (a, b, c) = await bank(actor_system, settings=settings)
    journal.faults.append(BatchFault.HANG)
    transfer = asyncio.ensure_future(atomically(a.withdraw(2), b.deposit(1), c.deposit(1)))
    await until(lambda: journal.hung)
    await asyncio.sleep(1)
    assert system.region.entities == 3
    await journal.release_hung()
    assert await transfer == (8, 11, 11)
    await until(lambda: not system.region.entities)
    assert await balances([a, b, c]) == (8, 11, 11)


async def test_a_query_cannot_write_in_a_transaction(actor_system):
    """https://github.com/dotnet/orleans/pull/9492"""
    system, _, (a, *_) = await bank(actor_system)
    till = system.get(Till, "t")
    for other in (a.balance(), till.deposit(5)):
        with pytest.raises(HandlerFailed, match="is not a command") as caught:
            await atomically(other, till.skim())
        assert caught.value.call_index == 1
    assert await till.balance() == 0


async def test_entities_take_part_again_after_an_outage_of_the_journal(actor_system):
    """https://github.com/dotnet/orleans/issues/8438"""
    _, journal, (a, b, c) = await bank(actor_system)
    journal.on_append = journal.on_read = lambda _: JournalUnavailable("down")
    with pytest.raises((Unavailable, OutcomeUnknown)):
        await atomically(a.withdraw(2), b.deposit(1), c.deposit(1), idempotency_key="t1", deadline_s=30)
    journal.on_append = journal.on_read = None
    assert await atomically(a.withdraw(2), b.deposit(1), c.deposit(1), idempotency_key="t1") == (8, 11, 11)


@pytest.mark.parametrize("commits", range(3))
async def test_a_restart_finishes_or_forgets_an_interrupted_transaction(actor_system, commits):
    """https://github.com/dotnet/orleans/issues/8589"""
    system, journal, (a, b, c) = await bank(actor_system)
    last = len(journal.batches) + commits
    journal.on_append = lambda _: BatchFault.UNAVAILABLE if len(journal.batches) > last else None
    with pytest.raises(OutcomeUnknown if commits else Unavailable):
        await atomically(a.withdraw(2), b.deposit(1), c.deposit(1), deadline_s=0.1)
    await system.stop()
    again = await actor_system(Wallet, journal=journal.inner)
    deposits = (again.get(Wallet, name).deposit(1) for name in "cba")
    assert await atomically(*deposits) == ((12, 12, 9) if commits else (11, 11, 11))


async def test_a_retry_waits_for_its_first_attempt(actor_system):
    """https://github.com/aws/aws-sdk-java-v2/issues/2518"""
    _, journal, (a, b, c) = await bank(actor_system)
    journal.faults.append(BatchFault.HANG)
    with pytest.raises(OutcomeUnknown):
        await atomically(a.withdraw(10), b.deposit(10), idempotency_key="t1", deadline_s=0.1)
    retried, _ = await asyncio.gather(
        atomically(a.withdraw(10), b.deposit(10), idempotency_key="t1"), journal.release_hung()
    )
    assert retried == (0, 20)
    assert await balances([a, b, c]) == (0, 20, 10)


async def test_a_retry_may_list_the_items_of_a_dict_in_another_order(actor_system):
    """https://github.com/aws/aws-sdk-go-v2/issues/1900"""
    system, _, (a, *_) = await bank(actor_system)
    till = system.get(Till, "t")
    for coins in ({"one": 1, "two": 2}, {"two": 2, "one": 1}):
        assert await atomically(a.withdraw(3), till.fill(coins), idempotency_key="t1") == (7, Receipt(3))


async def test_a_failed_retry_does_not_hide_a_commit_in_doubt(actor_system):
    """https://github.com/cockroachdb/cockroach/issues/103817 and https://github.com/apache/couchdb/pull/3569"""
    _, journal, (a, b, c) = await bank(actor_system)
    journal.faults.append(BatchFault.UNCERTAIN_STORED)
    journal.on_append = lambda _: BatchFault.UNAVAILABLE
    with pytest.raises(OutcomeUnknown):
        await atomically(a.withdraw(10), b.deposit(10), deadline_s=30)
    journal.on_append = None
    assert await balances([a, b, c]) == (0, 20, 10)


@pytest.mark.slow
async def test_a_burst_on_two_busy_entities_keeps_committing(actor_system):
    """https://github.com/dotnet/orleans/issues/5454"""
    system, _, (a, b, _) = await bank(actor_system)
    buyers = [system.get(Wallet, f"buyer {n}") for n in range(1000)]
    # Each transaction holds one of the two for three commits, so all of them need 15 s.
    await asyncio.gather(*(atomically(each.deposit(-2), a.deposit(1), b.deposit(1), deadline_s=20) for each in buyers))
    assert await balances([a, b]) == (1010, 1010)


@pytest.mark.slow
async def test_under_overload_no_transaction_begins_too_late_to_finish(actor_system):
    system, journal, (a, b, _) = await bank(actor_system)
    await atomically(a.withdraw(1), b.deposit(1))
    journal.commit_s = 0.3
    pairs = [(system.get(Wallet, f"a{n}"), system.get(Wallet, f"b{n}")) for n in range(3000)]
    transfers = [atomically(payer.deposit(-1), payee.deposit(1), deadline_s=4) for payer, payee in pairs]
    results = await asyncio.gather(*transfers, return_exceptions=True)
    assert results[:256] == [(-1, 1)] * 256
    assert {type(each) for each in results} == {tuple, Unavailable}


async def test_a_transaction_commits_on_a_journal_that_is_slower_than_a_hold(actor_system):
    _, journal, (a, b, c) = await bank(actor_system)
    journal.commit_s = 2.5
    assert await atomically(a.withdraw(2), b.deposit(1), c.deposit(1), deadline_s=60) == (8, 11, 11)


async def test_a_caller_is_answered_if_its_stored_reply_cannot_be_rebuilt(actor_system, monkeypatch):
    system, _, (a, *_) = await bank(actor_system)
    till = system.get(Till, "t")
    await atomically(a.withdraw(3), till.fill({"one": 3}), idempotency_key="t1")

    def check(receipt):
        raise RuntimeError("too small")

    monkeypatch.setattr(Receipt, "check", check)
    with pytest.raises(OutcomeUnknown, match="too small"):
        await atomically(a.withdraw(3), till.fill({"one": 3}), idempotency_key="t1")


async def test_a_stopping_system_finishes_its_transactions(actor_system):
    system, _, (a, b, c) = await bank(actor_system)
    begun = [system.region.begin(atomically(a.deposit(-2), b.deposit(1), c.deposit(1))) for _ in range(50)]
    await system.stop()
    assert sorted(each.result()[2] for each in begun) == list(range(11, 61))


async def test_the_first_transactions_of_each_generation_mark_the_journal_and_run_once(actor_system):
    system, journal, (a, b, c) = await bank(actor_system)
    assert "transactions" in await journal.features()
    # A fail-over to a standby that lacks the mark.
    journal.inner._features.discard("transactions")
    journal.inner.generation += 1
    replies = await asyncio.gather(atomically(a.withdraw(1), b.deposit(1)), atomically(c.withdraw(1)))
    assert replies == [(9, 11), (9,)]
    assert "transactions" in await journal.features()
    assert system.counters.transaction_retries == 0


async def test_a_first_burst_prepares_the_journal_once(actor_system):
    class SlowToPrepare(FaultyJournal):
        async def use_feature(self, feature):
            requests.append(feature)
            await asyncio.sleep(0.005)
            await self.inner.use_feature(feature)

    requests = []
    journal = SlowToPrepare(MemoryJournal())
    system = await actor_system(Wallet, journal=journal)
    await asyncio.gather(*(atomically(system.get(Wallet, f"w{n}").deposit(1)) for n in range(20)))
    assert requests == ["release_0_11", "transactions"]
