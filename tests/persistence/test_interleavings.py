"""Promises P3, P4, P5, P10: take-overs, lost appends and repetitions, in the order that once broke them."""

import asyncio
from typing import Any

import pytest

from actorkit import HandlerFailed
from actorkit.errors import JournalUnavailable, OutcomeUnknown, Unavailable
from tests.persistence.actors import Account, Broke
from tests.persistence.interleaving import (
    Batch,
    Relay,
    account_away_from,
    answered_after,
    pause,
    refused_after,
    two,
)
from tests.persistence.kit import Nodes, lost_in_doubt, outcome, sent, start, turns
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


@pytest.mark.verifies("P5", "a pause longer than the lease")
async def test_a_query_behind_an_append_does_not_miss_what_another_owner_wrote_meanwhile(nodes: Nodes) -> None:
    """First: append stored, unanswered; pause. Second: takes over, writes, leaves. First: has the shard again."""
    first, second, journal = await two(nodes, append_timeout_s=10)
    account = first.get(Account, "a")
    assert await account.put(1) == 1
    gate = asyncio.Event()
    journal.script.append(answered_after(gate))
    put = start(account.put(2))
    await turns()
    await pause(nodes, first)
    assert await second.get(Account, "a").put(100) == 103
    query = start(account.balance())
    await turns()
    assert not query.done()
    await second.stop()
    await asyncio.sleep(1.5)
    gate.set()
    assert await query == 103, "it was asked after the other owner's write was acknowledged"
    assert await put == 3
    assert await account.balance() == 103


async def test_a_command_whose_append_was_fenced_has_sent_nothing_and_its_outcome_is_never_a_lie(nodes: Nodes) -> None:
    """Another owner has the relay's shard by then, and nobody runs the command in time."""
    first, second, journal = await two(nodes)
    target = account_away_from("interleavings.relay/x")
    relay = first.get(Relay, "x")
    assert await relay.relay(target, 1) == 1
    await pause(nodes, first)
    journal.leases_fail = JournalUnavailable("not yet")
    assert await second.get(Relay, "x").put(0) == 1
    relayed = start(relay.relay.options(deadline_s=3)(target, 10))
    await turns()
    journal.leases_fail = None
    with pytest.raises(Unavailable):
        await relayed
    await asyncio.sleep(30)
    assert await second.get(Account, target).balance() == 1
    assert await second.get(Relay, "x").put(0) == 1


@pytest.mark.verifies("P10")
async def test_a_command_sent_again_is_not_told_that_it_was_surely_not_executed(nodes: Nodes) -> None:
    """Its first sending is stored; the second arrives while the store cannot be read."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    put = system.get(Account, "a").put.options(deadline_s=2.0)
    assert await sent(system, put(5), command_id="c") == 5
    journal.reads_fail = JournalUnavailable("cut off")
    with pytest.raises(OutcomeUnknown):
        await sent(system, put(5), command_id="c", attempt=2)
    journal.reads_fail = None
    assert await sent(system, put(5), command_id="c", attempt=3) == 5
    assert await system.get(Account, "a").balance() == 5


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("under_way", [0, 150, 350])
async def test_a_command_sent_again_is_found_however_many_events_came_after_it(nodes: Nodes, under_way: int) -> None:
    """More than a page of them; of some it is not known yet whether they are stored."""
    journal = nodes.journal()
    system = await nodes.start(journal, recovery_page_events=100)
    account = system.get(Account, "a")
    assert await sent(system, account.put(7), command_id="c") == 7
    await asyncio.gather(*(account.put(0) for _ in range(350 - under_way)))
    journal.hold()
    later = [start(account.put(0)) for _ in range(under_way)]
    await turns()
    again = sent(system, account.put(7), command_id="c", attempt=2)
    await turns()
    journal.let_go()
    assert await again == 7
    assert await asyncio.gather(*later) == [7] * under_way
    assert await account.balance() == 7


@pytest.mark.verifies("P3")
@pytest.mark.parametrize("what", ["refusal", "no-op"])
async def test_a_keyed_outcome_whose_record_is_lost_is_stored_as_it_was_decided_and_in_its_place(
    nodes: Nodes, what: str
) -> None:
    """The record of what a command without events has decided is lost while put, sent later, waits to be stored."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await account.put(1) == 1
    Account.runs.clear()

    def decide() -> asyncio.Future[Any]:
        if what == "refusal":
            return start(outcome(account.take.options(idempotency_key="k")(5)))
        return start(account.nothing.options(idempotency_key="k")())

    journal.hold()
    decided = decide()
    await turns()
    journal.script.append(lost_in_doubt)
    put = start(account.put(10))
    await turns()
    journal.let_go()
    answers = [await decided, await decide()]
    if what == "refusal":
        assert [(type(answer), answer.details) for answer in answers] == [(Broke, {"left": 1})] * 2
    else:
        assert answers == [1, 1]
    assert await put == 11
    assert await account.balance() == 11
    assert Account.runs[0] == {"refusal": "take 5", "no-op": "nothing"}[what]
    assert all(run.startswith("put") for run in Account.runs[1:]), "it is not decided again"
    [record] = await journal.inner.recent_keys("account/a", since_us=0, limit=10)
    assert record.key == "k"


@pytest.mark.verifies("P3")
async def test_a_handler_that_runs_again_has_the_arguments_that_were_sent(nodes: Nodes) -> None:
    """The first run used up its list; its append was lost."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    batch = system.get(Batch, "b")
    assert await batch.put_all([1]) == 1
    journal.script.append(lost_in_doubt)
    amounts = [10, 20]
    assert await batch.put_all(amounts) == 2
    assert amounts == [10, 20], "they are the caller's"
    assert (await system.state_at(Batch, "b", version=3)).state.balance == 31


@pytest.mark.verifies("P3")
async def test_a_key_stands_for_the_arguments_that_were_sent(nodes: Nodes) -> None:
    """Not for what the handler has made of them."""
    system = await nodes.start()
    keyed = system.get(Batch, "b").put_all.options(idempotency_key="k")
    assert await keyed([5]) == 1
    assert await keyed([5]) == 1
    assert (await system.state_at(Batch, "b", version=1)).state.balance == 5


@pytest.mark.verifies("P5")
async def test_refusals_that_wait_for_confirmation_are_decided_again_in_order(nodes: Nodes) -> None:
    """The first refuses from old memory, unconfirmed; then it hears that others have had the shard."""
    first, second, journal = await two(nodes)
    account = first.get(Account, "a")
    assert await account.put(1) == 1
    await pause(nodes, first)
    journal.leases_fail = JournalUnavailable("not yet")
    assert await second.get(Account, "a").put(4) == 5
    takes = [start(outcome(account.take(amount))) for amount in (5, 3)]
    await turns()
    assert Account.runs[-2:] == ["take 5", "take 3"]
    journal.leases_fail = None
    shard = first.region.shard_of("account/a")
    await spin_until(lambda: not shard.ready)
    takes.append(start(outcome(account.take(2))))
    await asyncio.sleep(1)
    assert not any(take.done() for take in takes)
    await second.stop()
    done, *refused = await asyncio.gather(*takes)
    assert done == 0, "the first of them gets it all"
    assert [type(answer) for answer in refused] == [Broke] * 2


@pytest.mark.parametrize("how_if_rich", ["put", "note"])
async def test_what_a_command_has_sent_is_that_of_the_run_that_was_stored(nodes: Nodes, how_if_rich: str) -> None:
    """It saw a balance that was then refused, and sent something for it; the second run sends something else."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    relay, account = system.get(Relay, "x"), system.get(Account, "t")
    await account.put(0)
    assert await relay.put(0) == 0
    gate = asyncio.Event()
    journal.script.append(refused_after(gate))
    put = start(relay.put(5))
    await turns()
    call = start(relay.relay_by_balance("t", how_if_rich))
    await turns()
    gate.set()
    with pytest.raises(HandlerFailed):
        await put
    assert await call == "0"
    await asyncio.sleep(30)
    assert await account.balance() == 1
    assert await account.notes() == []
