"""The order of a transaction's entities: a busy one comes last, and disagreement causes no deadlock."""

import asyncio
from random import Random

import pytest
from msgspec.structs import replace

from actorkit import Overloaded, atomically
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.settings import PersistenceSettings
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.testing.systems import ALONE
from actorkit.transactions.holds import Holds
from actorkit.transactions.hops import stops_of
from actorkit.transactions.order import KnownLevels, Loads, busy_by_node
from tests.support.waiting import until
from tests.transactions.bank import TooLittle, Wallet
from tests.transactions.slow_journal import SlowJournal

pytestmark = pytest.mark.thorough

FEES = "transactions.Wallet/0 fees"


def pay(system, n, **options):
    payer, payee, fees = (system.get(Wallet, name) for name in (f"payer {n}", f"payee {n}", "0 fees"))
    return atomically(payer.deposit(-3), payee.deposit(2), fees.deposit(1), **options)


async def test_a_fee_account_shares_commits_although_its_name_comes_first(actor_system):
    system = await actor_system(Wallet)
    await pay(system, -1)
    writer = system.writer
    commits = writer.batches
    replies = await asyncio.gather(*(pay(system, n) for n in range(300)))
    assert sorted(fees for _, _, fees in replies) == list(range(2, 302))
    assert writer.batches - commits < 100


async def test_a_key_stays_valid_when_the_order_changes(actor_system, monkeypatch):
    system = await actor_system(Wallet)
    poor, fees = system.get(Wallet, "poor"), system.get(Wallet, "0 fees")
    for level in (0, 5, 0):
        monkeypatch.setattr(KnownLevels, "of", lambda _, stream, level=level: level * (stream == FEES))
        assert await pay(system, 1, idempotency_key="t1") == (-3, 2, 1)
        with pytest.raises(TooLittle) as caught:
            await atomically(fees.withdraw(1), poor.withdraw(1), idempotency_key="t2")
        assert caught.value.call_index == 1
        await poor.deposit(1)
    assert await fees.balance() == 1


@pytest.mark.verifies("P24")
async def test_transactions_that_disagree_on_the_order_do_not_deadlock(actor_system, monkeypatch):
    system, random = await actor_system(Wallet), Random(1)
    wallets = [system.get(Wallet, f"w{n}") for n in range(5)]
    monkeypatch.setattr(KnownLevels, "of", lambda *_: random.randrange(3))
    loop = asyncio.get_running_loop()
    began_s = loop.time()

    def transfer():
        payer, *payees = random.sample(wallets, random.randint(2, 4))
        return atomically(payer.deposit(-len(payees)), *(each.deposit(1) for each in payees))

    def audit():
        return atomically(*(each.balance() for each in wallets))

    results = await asyncio.gather(*(each() for _ in range(4) for each in (transfer, transfer, audit)))
    assert [sum(each) for each in results[2::3]] == [0] * 4
    counters = system.region.services.counters
    assert counters.transaction_retries > 0
    assert counters.transaction_doubts == 0
    assert loop.time() - began_s < 2


def test_a_level_rises_at_once_and_falls_when_the_load_has_clearly_fallen():
    loads = Loads()

    def second(at_s, visits):
        return [loads.visit("a", version=n, waiting=0, now_s=at_s) for n in range(visits)][-1]

    levels = [second(at_s, visits) for at_s, visits in enumerate((31, 130, 120, 130, 10, 10, 10))]
    assert levels == [0, 3, 3, 3, 3, 1, 1]
    assert second(9, 1) == 0


def test_ordinary_commands_and_waiting_calls_count_as_load():
    loads = Loads()
    assert [loads.visit("a", version=version, waiting=0, now_s=0) for version in (5000, 5064)] == [0, 2]
    assert loads.visit("b", version=0, waiting=640, now_s=0) == 1


def test_a_node_knows_a_bounded_number_of_busy_entities():
    known = KnownLevels()
    for n in range(5000):
        known.learn({f"e{n}": 1})
    known.learn({"e4998": 0})
    assert [known.of(f"e{n}") for n in (0, 4997, 4998, 4999)] == [0, 1, 0, 1]


async def test_a_burst_waits_its_turn_without_holding_entities(actor_system):
    journal = FaultyJournal(MemoryJournal())
    settings = replace(ALONE, persistence=PersistenceSettings(calls_max=400))
    system = await actor_system(Wallet, journal=journal, settings=settings)
    await pay(system, -1)

    def transfer(n):
        return atomically(system.get(Wallet, f"a{n}").deposit(-1), system.get(Wallet, f"b{n}").deposit(1))

    journal.faults.append(BatchFault.HANG)
    burst = asyncio.gather(*map(transfer, range(700)), return_exceptions=True)
    await until(lambda: journal.hung)
    assert sum(entity.held is not None for entity in system.region.memory.here.values()) == 256
    await journal.release_hung()
    results = await burst
    assert results[:656] == [(-1, 1)] * 656
    assert {type(each) for each in results[656:]} == {Overloaded}


def test_an_entity_with_a_queue_keeps_its_later_place_while_it_is_used():
    loads = Loads()
    assert loads.visit("hall", version=0, waiting=8, now_s=0, holds=True) == 1

    def second(at_s, visits):
        return {loads.visit("hall", version=0, waiting=0, now_s=at_s) for _ in range(visits)}

    levels = [second(at_s, visits) for at_s, visits in enumerate((10, 10, 10, 10, 2, 2))]
    assert levels == [{1}, {1}, {1}, {1}, {1}, {0}]


async def test_a_ticket_type_does_not_overtake_its_hall(actor_system, monkeypatch, without_convoys):
    system = await actor_system(Wallet, journal=SlowJournal())
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    random = Random(1)

    async def caller():
        while loop.time() < began_s + 6:
            await atomically(system.get(Wallet, f"type {random.randrange(2)}").deposit(1), hall.deposit(1))

    hall = system.get(Wallet, "hall")
    callers = asyncio.gather(*(caller() for _ in range(32)))
    await until(lambda: loop.time() > began_s + 2)
    held = set()
    add = Holds.add
    monkeypatch.setattr(Holds, "add", lambda holds, entity, rank: (held.add(entity.pid.id), add(holds, entity, rank)))
    await callers
    assert held == {"type 0", "type 1"}


def test_equally_busy_entities_are_grouped_by_node():
    ranks = [(0, "z"), (1, "a"), (1, "b"), (1, "c"), (2, "d")]
    nodes = {"a": 0x10, "b": 0x9, "c": 0x10, "d": 0x9}
    stops = stops_of(busy_by_node(ranks, nodes), dict.fromkeys("abcdz", ()), nodes)
    assert "".join(stop.stream for stop in stops) == "zbacd"
    assert [stop.rank for stop in stops] == sorted(stop.rank for stop in stops)
