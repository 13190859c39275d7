"""An answer that a new activation commits again is independent of its first commit."""

import asyncio

import pytest

from actorkit.errors import JournalUnavailable
from actorkit.journal.records import Refused
from actorkit.persistence.handling.output_gate import land
from tests.persistence.actors import Account, Broke

pytestmark = pytest.mark.thorough


async def test_a_late_result_of_the_first_append_does_not_reach_the_second(nodes):
    journal, is_resent, may_store = nodes.journal(), asyncio.Event(), asyncio.Event()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.put(1)

    async def fails(journal, batch):
        raise JournalUnavailable("down")

    async def waits(journal, batch):
        is_resent.set()
        await may_store.wait()
        return await journal.inner.append(batch)

    journal.script.extend([fails, waits])
    reply = account.take.options(idempotency_key="k").begin(5)
    (old,) = system.region.memory.here.values()
    (first,) = old.gate.answers
    await is_resent.wait()
    land([((old.gate, first), Refused("late"))])
    (second,) = system.region.memory.here[old.pid].gate.answers
    assert (second.lost, second.refused) == (False, "")
    may_store.set()
    with pytest.raises(Broke):
        await reply
