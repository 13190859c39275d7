"""The errors and warnings of transactions say what happened, and what to do."""

import pytest
from structlog.testing import capture_logs

from actorkit import IdempotencyKeyReused, atomically
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from tests.transactions.bank import NotYet, TooLittle, Wallet

FIRST_ATTEMPTS = {
    "command": lambda a, _, cents: a.withdraw.options(idempotency_key="k")(cents),
    "transaction": lambda a, b, cents: atomically(a.withdraw(cents), b.deposit(cents), idempotency_key="k"),
}
REUSES = {
    **FIRST_ATTEMPTS,
    "other calls": lambda a, b, cents: atomically(a.deposit(cents), b.note("hi"), idempotency_key="k"),
}


@pytest.mark.parametrize("first", FIRST_ATTEMPTS)
async def test_a_reused_key_says_whether_the_first_attempt_was_rejected_or_executed(actor_system, first):
    system = await actor_system(Wallet)
    poor, rich, x, y = (system.get(Wallet, name) for name in ("poor", "rich", "x", "y"))
    await rich.deposit(10)
    with pytest.raises(TooLittle):
        await FIRST_ATTEMPTS[first](poor, x, 5)
    await FIRST_ATTEMPTS[first](rich, y, 5)

    for reuse in REUSES.values():
        with pytest.raises(IdempotencyKeyReused, match=f"{TooLittle.code}.*remembered=False") as after_rejection:
            await reuse(poor, x, 1)
        assert "executed" not in str(after_rejection.value)
        with pytest.raises(IdempotencyKeyReused, match="executed") as after_success:
            await reuse(rich, y, 1)
        assert "rejected" not in str(after_success.value)
        assert after_rejection.value.details == {"took_effect": False}
        assert after_success.value.details == {"took_effect": True}


async def test_a_rejection_that_is_not_remembered_leaves_the_key_to_other_arguments(actor_system):
    system = await actor_system(Wallet)
    a, b = system.get(Wallet, "a"), system.get(Wallet, "b")
    with pytest.raises(NotYet):
        await atomically(a.need(5), b.deposit(5), idempotency_key="k")
    assert await atomically(a.need(0), b.deposit(7), idempotency_key="k") == (None, 7)


async def test_a_call_that_is_passed_as_an_argument_is_told_to_await_it(actor_system):
    system = await actor_system(Wallet)
    a, b = system.get(Wallet, "a"), system.get(Wallet, "b")

    async def computed():
        return 1

    for unawaited in (a.balance(), computed()):
        with pytest.raises(TypeError, match=r"Wallet.deposit: cents .*Await.*transact") as raised:
            b.deposit(unawaited)
        assert "model" not in str(raised.value)
        unawaited.close()


async def test_a_method_that_is_passed_as_an_argument_is_told_to_call_it(actor_system):
    system = await actor_system(Wallet)
    a, b = system.get(Wallet, "a"), system.get(Wallet, "b")
    for uncalled in (a.balance, int, lambda: 1):
        with pytest.raises(TypeError, match=r"Wallet.deposit: cents .*Call it") as raised:
            b.deposit(uncalled)
        assert "model" not in str(raised.value)


async def test_a_late_transaction_is_logged_once_for_all_its_entities(actor_system):
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Wallet, journal=journal)
    wallets = [system.get(Wallet, name) for name in "abcdefghijkl"]
    await atomically(*(each.deposit(1) for each in wallets))

    def hang_the_decision(batch):
        if not any(append.promises for append in batch):
            return None
        journal.on_append = None
        return BatchFault.HANG_LOST

    for _ in range(2):
        journal.on_append = hang_the_decision
        doubts = system.counters.transaction_doubts
        with capture_logs() as lines:
            await atomically(*(each.deposit(1) for each in wallets), deadline_s=60)
            await journal.release_hung()
        assert system.counters.transaction_doubts > doubts + 1
        assert [line["event"] for line in lines].count("transaction.in_doubt") == 1
