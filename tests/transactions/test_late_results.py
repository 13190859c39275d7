"""After a commit in doubt, calls run again while their first appends still await a result."""

import asyncio

import pytest

from actorkit import OutcomeUnknown, atomically
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from tests.state_actor.kit import Counter
from tests.support.waiting import until
from tests.transactions.bank import Wallet


def command(system, cents, deadline_s):
    return system.get(Wallet, "b").deposit.options(deadline_s=deadline_s)(cents)


def state_actor(system, cents, deadline_s):
    return system.get(Counter, "b").add.options(deadline_s=deadline_s)(cents)


def transaction(system, cents, deadline_s):
    return atomically(system.get(Wallet, "b").deposit(cents), deadline_s=deadline_s)


@pytest.mark.verifies("P10")
@pytest.mark.parametrize("deposit", [command, state_actor, transaction])
async def test_the_failure_of_a_first_append_does_not_say_that_the_second_was_not_stored(actor_system, deposit):
    """https://github.com/CorfuDB/CorfuDB/issues/974"""
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Wallet, Counter, journal=journal)
    await deposit(system, 1, 5)
    journal.batches.clear()
    journal.faults.extend([BatchFault.HANG_LOST, BatchFault.HANG, BatchFault.HANG])
    patient = asyncio.ensure_future(deposit(system, 10, 60))
    await until(lambda: journal.batches)
    hurried = asyncio.ensure_future(deposit(system, 100, 2))
    await until(lambda: system.writer.queued == 1)
    # The first commit ends in doubt. Both calls run again, behind the hurried call's first append.
    await journal.release_hung(1)
    await until(lambda: len(journal.batches) == 2 and system.writer.queued == 2)
    # That append is fenced. The new ones outlast the deadline.
    await journal.release_hung(1)
    with pytest.raises(OutcomeUnknown):
        await hurried
    await journal.release_hung()
    await patient
    assert await deposit(system, 0, 5) in (111, (111,))


@pytest.mark.verifies("P10")
@pytest.mark.parametrize("deposit", [command, state_actor, transaction])
async def test_a_definite_error_after_a_commit_in_doubt_does_not_end_the_doubt(actor_system, deposit):
    """https://github.com/apache/couchdb/pull/3569"""
    journal = FaultyJournal(MemoryJournal())
    system = await actor_system(Wallet, Counter, journal=journal)
    await deposit(system, 1, 5)
    journal.faults.append(BatchFault.UNCERTAIN_STORED)
    journal.on_read = lambda name: JournalUnavailable("down")
    with pytest.raises(OutcomeUnknown):
        await deposit(system, 10, 2)
    journal.on_read = None
    assert await deposit(system, 0, 60) in (11, (11,))
