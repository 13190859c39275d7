"""A fault at each commit of a transaction, and promises that cannot be stored."""

import asyncio
from copy import copy

import pytest
from msgspec.structs import replace

from actorkit import HandlerFailed, OutcomeUnknown, Unavailable, atomically
from actorkit.errors import JournalUnavailable, RecoveryFailed
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.protocols import Refused
from actorkit.journal.settings import WriterSettings
from actorkit.persistence.calls import Call
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal, Spoil
from actorkit.testing.systems import ALONE
from actorkit.transactions.holds import Holds
from tests.support.tuning import tuned
from tests.support.waiting import until
from tests.transactions.bank import TooLittle, Wallet

NAMES = "abcde"


async def bank(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Wallet, journal=journal)
    wallets = [system.get(Wallet, name) for name in NAMES]
    await atomically(wallets[0].deposit(10), wallets[1].deposit(0))
    return system, journal, wallets


def pay(wallets, cents=4, **options):
    payer, *others = wallets
    return atomically(
        payer.overdraw(cents), *(each.deposit(1) for each in others), others[0].tell("e", "hi"), **options
    )


async def check(system, wallets, balances):
    assert await atomically(*(each.balance() for each in wallets)) == balances
    assert await system.store.read_promises(range(8), after=(-1, ""), limit=1) == []


def hit_once(journal, name, fault):
    def on_append(batch):
        if not any(append.stream.endswith(f"/{name}") for append in batch):
            return None
        journal.on_append = None
        return fault

    journal.on_append = on_append


@pytest.mark.thorough
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("key", [None, "t1"])
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("fault", ["UNCERTAIN_LOST", "UNCERTAIN_STORED", "UNAVAILABLE", "HANG", "HANG_LOST"])
async def test_a_transaction_takes_effect_once_whichever_commit_fails(actor_system, fault, name, key):
    system, journal, wallets = await bank(actor_system)
    hit_once(journal, name, BatchFault[fault])
    assert await pay(wallets, idempotency_key=key, deadline_s=60) == (6, 1, 1, 1, 1, None)
    assert journal.on_append is None
    await journal.release_hung()
    await check(system, wallets, (6, 1, 1, 1, 1))
    assert await until(wallets[-1].notes) == ["hi"]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("fault", ["UNCERTAIN_LOST", "UNCERTAIN_STORED"])
async def test_a_rejection_is_stored_once_at_each_entity_whichever_commit_fails(actor_system, fault, name):
    system, journal, wallets = await bank(actor_system)
    hit_once(journal, name, BatchFault[fault])
    for _ in range(2):
        with pytest.raises(TooLittle):
            await pay(wallets, 11, idempotency_key="t1")
        await wallets[0].deposit(1)
    await check(system, wallets, (12, 0, 0, 0, 0))
    records = [each for shard in range(8) for each in await journal.read_log(shard, after=0, limit=99)]
    assert sorted(each.stream[-1] for each in records if each.key == "t1") == list(NAMES)


async def test_a_commit_that_the_journal_rejects_aborts_all(actor_system):
    system, journal, wallets = await bank(actor_system)
    hit_once(journal, "e", Spoil(lambda append: bool(append.promises), Refused("too odd")))
    with pytest.raises(HandlerFailed, match="too odd"):
        await pay(wallets)
    await check(system, wallets, (10, 0, 0, 0, 0))


async def test_a_promise_of_a_shard_with_a_newer_epoch_is_made_again(actor_system):
    system, journal, wallets = await bank(actor_system)
    shard = system.region.shard_of("transactions.Wallet/a")
    assert shard is not system.region.shard_of("transactions.Wallet/e")
    # As after a request that timed out, and that the store has carried out even so.
    await journal.acquire([shard.number], owner=(await journal.status([shard.number]))[0].owner)
    assert await pay(wallets) == (6, 1, 1, 1, 1, None)
    await check(system, wallets, (6, 1, 1, 1, 1))


async def test_a_promise_that_cannot_be_stored_blocks_only_its_entity(actor_system):
    system, journal, wallets = await bank(actor_system)
    shard = system.region.shard_of("transactions.Wallet/a")
    neighbour = next(f"n{n}" for n in range(99) if system.region.shard_of(f"transactions.Wallet/n{n}") is shard)
    journal.on_append = lambda _: Spoil(lambda append: append.stream.endswith("/a"), Refused("too odd"))
    with pytest.raises(OutcomeUnknown):
        await pay(wallets, idempotency_key="t1")
    with pytest.raises(RecoveryFailed, match="too odd"):
        await wallets[0].balance()
    assert await system.get(Wallet, neighbour).deposit(1) == 1
    journal.on_append = None
    await until(lambda: not system.region.services.blocked)
    assert await pay(wallets, idempotency_key="t1") == (6, 1, 1, 1, 1, None)
    await check(system, wallets, (6, 1, 1, 1, 1))


async def test_an_impatient_caller_raises_no_epoch(actor_system):
    system, journal, wallets = await bank(actor_system)
    epochs = [shard.epoch for shard in system.region.shards]
    hit_once(journal, "e", BatchFault.HANG)
    began_s = asyncio.get_running_loop().time()
    with pytest.raises(OutcomeUnknown):
        await pay(wallets, deadline_s=0.2)
    assert asyncio.get_running_loop().time() - began_s <= 0.31
    await journal.release_hung()
    await check(system, wallets, (6, 1, 1, 1, 1))
    assert [shard.epoch for shard in system.region.shards] == epochs


async def test_a_shard_that_nobody_serves_holds_up_no_other_entity(actor_system):
    system, journal, wallets = await bank(actor_system)
    journal.on_read = lambda name: JournalUnavailable("down") if name == "acquire" else None
    shard = system.region.shard_of("transactions.Wallet/e")
    shard.raise_epoch(shard.epoch)
    transfer = asyncio.ensure_future(pay(wallets))
    await until(lambda: system.region.services.counters.transaction_retries > 0)
    assert await wallets[0].balance.options(deadline_s=0.1)() == 10
    with pytest.raises(Unavailable, match="shard"):
        await pay(wallets, deadline_s=1)
    journal.on_read = None
    assert await transfer == (6, 1, 1, 1, 1, None)


@pytest.mark.parametrize("name", "az")
async def test_an_append_that_no_journal_could_store_is_never_promised(actor_system, name):
    system = await actor_system(Wallet, journal=MemoryJournal(payload_max_bytes=2000))
    middle, other = system.get(Wallet, "m"), system.get(Wallet, name)
    for call, key in (
        (other.note("x" * 2001), None),
        (other.note("x" * 990), None),
        (other.note_later("never", 1e13), None),
        (other.deposit(1), "\ud800"),
    ):
        with pytest.raises(HandlerFailed):
            await atomically(middle.deposit(1), call, idempotency_key=key)
    await check(system, [middle, other], (0, 0))
    assert not system.region.services.blocked


@pytest.mark.thorough
async def test_no_command_overtakes_a_lost_promise_without_events(actor_system):
    system, journal, (a, b, *_) = await bank(actor_system)
    hit_once(journal, "a", BatchFault.HANG_LOST)
    transaction = asyncio.ensure_future(atomically(a.balance(), b.deposit(1), deadline_s=60))
    await until(lambda: journal.hung)
    assert await a.deposit.options(deadline_s=60)(1) == 11
    assert await transaction == (10, 1)
    await journal.release_hung()
    await check(system, [a, b], (11, 1))


@pytest.mark.parametrize(("limit", "fault"), [("keys_window_s", "UNCERTAIN_STORED"), ("keys_max", "UNCERTAIN_LOST")])
async def test_the_limits_on_keys_do_not_affect_a_resent_transaction_without_a_key(actor_system, limit, fault):
    journal = FaultyJournal(MemoryJournal())
    settings = replace(ALONE, persistence=tuned(PersistenceSettings, **{limit: 1}))
    system = await actor_system(Wallet, journal=journal, settings=settings)
    a, e = system.get(Wallet, "a"), system.get(Wallet, "e")
    await atomically(a.deposit(10), e.deposit(0))
    hit_once(journal, "e", BatchFault[fault])
    journal.on_read = lambda name: JournalUnavailable("down") if name == "acquire" else None
    transfer = asyncio.ensure_future(atomically(a.withdraw(1), e.deposit(1), deadline_s=60))
    await until(lambda: system.region.services.counters.transaction_doubts)
    system.region.evict(system.region.shard_of("transactions.Wallet/a"))
    journal.on_read = None
    assert await transfer == (9, 1)
    await check(system, [a, e], (9, 1))


async def test_a_view_shows_a_blocked_promise_once_it_is_stored(actor_system):
    system, journal, wallets = await bank(actor_system)
    view = system.view(Wallet.shown)
    journal.on_append = lambda _: Spoil(lambda append: append.stream.endswith("/a"), Refused("too odd"))
    with pytest.raises(OutcomeUnknown):
        await pay(wallets)
    journal.on_append = None
    await until(lambda: not system.region.services.blocked)
    await until(lambda: view.get("a").value == 6)


async def test_a_full_write_queue_does_not_turn_committed_appends_away(actor_system):
    system = await actor_system(Wallet, settings=replace(ALONE, writer=WriterSettings(queue_max_bytes=100_000)))
    wallets = [system.get(Wallet, f"w{n}") for n in range(40)]
    await check(system, wallets, (0,) * 40)
    epochs = [shard.epoch for shard in system.region.shards]
    # Each entity stores the replies of all.
    await atomically(*(each.note("x" * 2000) for each in wallets))
    assert [shard.epoch for shard in system.region.shards] == epochs
    await check(system, wallets, (0,) * 40)


async def test_a_late_hop_of_an_aborted_attempt_does_not_take_the_verdict_of_the_retry(actor_system):
    system, _, (a, b, c, *_) = await bank(actor_system)
    holds, delayed = system.region.services.provided(Holds), []

    def delay(hop):
        delayed.append(hop)
        holds.begin, hop.deadline = system.region.begin, 0.0
        answer = asyncio.get_running_loop().create_future()
        answer.set_exception(OutcomeUnknown(str(hop.pid), "its node is frozen"))
        return answer

    def resend(hop):
        """Mark the hop as routing does after a lost connection."""
        hop.attempt = 2
        return system.region.begin(hop)

    holds.begin = delay
    assert await atomically(a.withdraw(2), b.deposit(1), c.deposit(1)) == (8, 1, 1)
    holds.begin = resend
    await system.region.begin(delayed[0])
    holds.begin = system.region.begin
    await check(system, [a, b, c], (8, 1, 1))


@pytest.mark.parametrize("is_late", [True, False])
async def test_a_share_without_events_is_stored_once_if_its_verdict_comes_from_a_stored_key(actor_system, is_late):
    system, journal, (a, b, c, *_) = await bank(actor_system)
    holds, delayed = system.region.services.provided(Holds), []

    async def send(hop):
        if is_late and not delayed:
            delayed.append(hop)
            raise OutcomeUnknown(str(hop.pid), "its node is frozen")
        if hop.pid.id == "c":
            # The verdict is lost with its connection, and routing resends the hop.
            await system.region.begin(copy(hop))
            hop.attempt = 2
        wire = hop.handler.signature.reply
        return wire.decode(wire.encode(await system.region.begin(hop)))

    def begin(hop):
        hop.deadline = 0.0
        return asyncio.ensure_future(send(hop))

    holds.begin = begin
    assert await atomically(a.withdraw(1), b.balance(), c.deposit(1)) == (9, 0, 1)
    await asyncio.gather(*map(system.region.begin, delayed))
    holds.begin = system.region.begin
    await check(system, [a, b, c], (9, 0, 1))
    records = [each for shard in range(8) for each in await journal.read_log(shard, after=0, limit=99)]
    assert [each.stream[-1] for each in records if not each.sequence] == ["b"]


async def test_a_resent_hop_finds_its_key_although_keys_expire_sooner_than_a_hold(actor_system):
    system = await actor_system(Wallet, settings=replace(ALONE, persistence=PersistenceSettings(keys_window_s=1)))
    a, b = system.get(Wallet, "a"), system.get(Wallet, "b")
    await a.deposit(10)
    holds = system.region.services.provided(Holds)

    async def lose_the_verdict(hop, verdict):
        await verdict
        actor_system.clock.jump(1.5)
        again = Call(hop.target, hop.pid, hop.handler, hop.args, hop.key)
        again.command_id, again.attempt = hop.command_id, 2
        return await system.region.begin(again)

    holds.begin = lambda hop: asyncio.ensure_future(lose_the_verdict(hop, system.region.begin(hop)))
    assert await atomically(a.withdraw(1), b.deposit(1), idempotency_key="t") == (9, 1)
    holds.begin = system.region.begin
    await check(system, [a, b], (9, 1))
