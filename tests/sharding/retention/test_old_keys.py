"""An idempotency key counts after its window, for as long as its record is in the database."""

import pytest

from actorkit import ActorSystem, IdempotencyKeyReused, OutcomeUnknown, Transaction, atomically, command
from tests.sharding.retention.kit import MovableClock, faults_of
from tests.state_actor.kit import Counter
from tests.support.tiers import slow
from tests.transactions.bank import TooLittle, Wallet

pytestmark = [pytest.mark.verifies("P3"), pytest.mark.asyncio]


class Purse(Wallet, name="old-keys.Purse"):
    @command
    def discard(self) -> None:
        self.delete()


async def pay_the_poorer(tx: Transaction, cents: int) -> str:
    """Writes to another entity each time, and never to its anchor."""
    balances = {id: await tx.get(Purse, id).balance() for id in ("a", "b")}
    poorer = min(balances, key=balances.get)
    tx.add(tx.get(Purse, poorer).deposit(cents))
    return poorer


@pytest.fixture(params=["memory", "sqlite", slow("postgresql")])
def url(request, tmp_path):
    if request.param == "memory":
        return "memory://"
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


@pytest.fixture
async def system(url):
    async with ActorSystem(url, shards=4, entities=[Purse, Counter], operations="", clock=MovableClock()) as system:
        yield system


async def three_days_pass(system):
    system.region.services.clock.skip(days=3)
    await system.retention.sweep()


async def test_a_command_and_a_rejection_keep_their_outcomes(system):
    """https://github.com/square/connect-api-examples/issues/135"""
    purse = system.get(Purse, "a")
    deposit = purse.deposit.options(idempotency_key="in")
    withdraw = purse.withdraw.options(idempotency_key="out")
    assert await deposit(5) == 5
    with pytest.raises(TooLittle):
        await withdraw(7)
    await purse.deposit(10)
    await three_days_pass(system)
    assert await deposit(5) == 5
    with pytest.raises(TooLittle):
        await withdraw(7)
    with pytest.raises(IdempotencyKeyReused) as reused:
        await deposit(6)
    assert reused.value.details["took_effect"]
    assert await purse.balance() == 15


async def test_a_key_outlives_its_entity_while_the_events_stay(system):
    purse = system.get(Purse, "a")
    deposit = purse.deposit.options(idempotency_key="in")
    await deposit(5)
    await purse.discard()
    await purse.deposit(1)
    await three_days_pass(system)
    assert await deposit(5) == 5
    assert await purse.balance() == 1


async def test_a_state_actor_keeps_the_key_of_its_latest_state(system):
    add = system.get(Counter, "a").add.options(idempotency_key="k")
    assert await add(5) == 5
    await three_days_pass(system)
    assert await add(5) == 5


async def test_transactions_keep_their_outcomes_on_the_entities_that_they_have_only_read(system):
    a, b, anchor = (system.get(Purse, id) for id in ("a", "b", "anchor"))

    async def repeat():
        assert await system.transact(pay_the_poorer, 5, idempotency_key="pay", anchor=anchor) == "a"
        assert await atomically(anchor.balance(), b.deposit(1), idempotency_key="read") == (1, 2)
        with pytest.raises(TooLittle):
            await atomically(a.withdraw(50), b.deposit(50), idempotency_key="rejected")

    for each in (a, b, anchor):
        await each.deposit(1)
    await repeat()
    # The newest outcome of an entity always stays, so each gets a newer one.
    await atomically(a.deposit(100), b.balance(), anchor.balance())
    await atomically(a.balance(), b.deposit(0), anchor.balance())
    await three_days_pass(system)
    await repeat()
    assert await atomically(a.balance(), b.balance()) == (106, 2)
    assert await faults_of(system.store) == []


async def test_a_transaction_does_not_run_again_when_only_some_of_its_records_are_left(system):
    def pay():
        return atomically(system.get(Purse, "a").balance(), system.get(Purse, "b").deposit(1), idempotency_key="k")

    await pay()
    # Retention removes the record of an id without events.
    await three_days_pass(system)
    with pytest.raises(OutcomeUnknown, match="Purse/a"):
        await pay()
    assert await system.get(Purse, "b").balance() == 1


async def test_the_newest_record_answers_if_an_earlier_release_has_stored_a_key_twice(system, monkeypatch):
    deposit = system.get(Purse, "a").deposit.options(idempotency_key="k")
    assert await deposit(5) == 5
    await three_days_pass(system)
    with monkeypatch.context() as as_before:
        as_before.setattr("actorkit.persistence.handling.keys.stored_or_archived_since", lambda time_us: time_us)
        assert await deposit(6) == 11
    await three_days_pass(system)
    assert await deposit(6) == 11
    with pytest.raises(IdempotencyKeyReused):
        await deposit(5)
