"""Handlers that raise, callers that go away, deadlines and full queues. Promises P9, P10."""

import asyncio
import gc
from typing import Any, ClassVar

import pytest

from actorkit import (
    Event,
    HandlerFailed,
    OutcomeUnknown,
    Overloaded,
    PersistentActor,
    Rejected,
    State,
    Unavailable,
    applies,
    command,
    field,
    published,
    query,
)
from actorkit.errors import JournalCorrupt, JournalUnavailable
from tests.persistence.actors import Account, Broke
from tests.persistence.kit import Nodes, lost_for_lack_of_space, lost_in_doubt, outcome, start, turns
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


class Went(Event, name="tests.went"):
    step: str


class Walked(State):
    steps: list[str] = field(default_factory=list[str])

    @applies(Went)
    def went(self, event: Went) -> None:
        if event.step == "poison":
            raise ValueError("cannot be applied")
        self.steps.append(event.step)


# ------------------------------------------------------------------------------------------------------------- raising


@pytest.mark.verifies("a handler raises an exception")
async def test_what_a_raising_handler_had_emitted_is_discarded(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.put(5)
    with pytest.raises(HandlerFailed) as failed:
        await account.boom(100)
    assert isinstance(failed.value.__cause__, ZeroDivisionError)
    assert await account.balance() == 5
    assert await account.put(1) == 6
    assert len(await journal.inner.read_stream("account/a", after=0, limit=10)) == 2


@pytest.mark.verifies("a handler raises an exception")
async def test_a_raising_handler_undoes_nothing_of_earlier_commands_on_their_way(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    calls = [account.put(1), account.put(2), account.boom(100), account.put(4), account.balance()]
    tasks = [start(outcome(call)) for call in calls]
    await spin_until(lambda: journal.held)
    await turns()
    assert not any(task.done() for task in tasks)
    journal.let_go()
    results = await asyncio.gather(*tasks)
    assert [results[0], results[1], results[3], results[4]] == [1, 3, 7, 7]
    assert isinstance(results[2], HandlerFailed)


async def test_a_raising_handler_behind_a_lost_append_is_run_again(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.script.append(lost_for_lack_of_space)
    results = await asyncio.gather(*(outcome(call) for call in (account.put(1), account.boom(), account.balance())))
    assert [type(result) for result in results] == [int, HandlerFailed, int]
    assert await account.balance() == 1


async def test_a_stored_command_is_acknowledged_though_the_entity_cannot_be_rebuilt_afterwards(nodes: Nodes) -> None:
    """A lands while B's failure makes the entity settle, and then the journal cannot be read: A is durable."""
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    put, boom = start(outcome(account.put(1))), start(outcome(account.boom()))
    await spin_until(lambda: journal.held)
    await turns()
    journal.reads_fail = JournalCorrupt("a gap")
    journal.let_go()
    assert await put == 1
    assert isinstance(await boom, Unavailable)
    journal.reads_fail = None
    assert await account.balance() == 1


async def test_rejected_after_emit_discards_what_was_emitted(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.put(5)
    with pytest.raises(Broke) as broke:
        await account.put_then_reject(100)
    assert broke.value.details == {"left": 105}
    assert await account.balance() == 5
    assert await account.at_version() == 1
    calls = [account.put(1), account.put_then_reject(50), account.put(1), account.balance()]
    results = await asyncio.gather(*map(outcome, calls))
    assert [results[0], results[2], results[3]] == [6, 7, 7]
    assert isinstance(results[1], Broke)
    assert len(await journal.inner.read_stream("account/a", after=0, limit=10)) == 3


async def test_a_handler_that_fails_or_refuses_after_emitting_costs_the_others_no_waiting(nodes: Nodes) -> None:
    """The activation ends each time; its successor is there as soon as the journal has been read."""
    system = await nodes.start()
    account = system.get(Account, "a")
    await account.put(1)
    begun_s = asyncio.get_running_loop().time()
    for number in range(10):
        keyed = account.put_then_reject.options(idempotency_key=f"{number}")
        ends = [account.boom(), account.put_then_reject(1), keyed(1), account.put(1)]
        assert (await asyncio.gather(*map(outcome, ends)))[-1] == number + 2
    assert asyncio.get_running_loop().time() == begun_s


@pytest.mark.verifies("P4")
async def test_several_events_of_one_command_are_stored_together_or_not_at_all(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await account.put_both(1, 2) == 3
    [append] = journal.appends[0]
    assert len(append.events) == 2
    records = await journal.inner.read_stream("account/a", after=0, limit=10)
    assert [(record.sequence, record.outcome is None) for record in records] == [(1, True), (2, False)]


async def test_a_rejected_command_travels_as_itself(nodes: Nodes) -> None:
    system = await nodes.start()
    with pytest.raises(Broke) as broke:
        await system.get(Account, "a").take(5)
    assert type(broke.value) is Broke
    assert (broke.value.reason, broke.value.details) == ("not enough", {"left": 0})


async def test_an_event_that_cannot_be_applied_fails_its_command_even_if_the_handler_goes_on(nodes: Nodes) -> None:
    class Stubborn(PersistentActor[Walked, Went], name="stubborn"):
        @command
        def go(self, *, step: str) -> list[str]:
            try:
                self.emit(Went(step))
            except ValueError:
                self.emit(Went("instead"))
            return self.state.steps

    system = await nodes.start()
    stubborn = system.get(Stubborn, "s")
    with pytest.raises(HandlerFailed):
        await stubborn.go(step="poison")
    assert await stubborn.go(step="1") == ["1"]


async def test_a_reply_that_cannot_be_encoded_fails_the_command(nodes: Nodes) -> None:
    class Odd(PersistentActor[Walked, Went], name="odd-reply"):
        @command
        def go(self) -> list[Any]:
            self.emit(Went("1"))
            return [object()]

        @query
        def steps(self) -> list[str]:
            return self.state.steps

    system = await nodes.start()
    with pytest.raises(HandlerFailed):
        await system.get(Odd, "o").go()
    assert await system.get(Odd, "o").steps() == []


async def test_a_published_method_that_raises_fails_the_command_and_not_the_entity(nodes: Nodes) -> None:
    class Shy(PersistentActor[Walked, Went], name="shy"):
        @command
        def go(self, step: str) -> list[str]:
            self.emit(Went(step))
            return self.state.steps

        @published
        def last(self) -> str | None:
            if "bad" in self.state.steps:
                raise ValueError("cannot show it")
            return self.state.steps[-1] if self.state.steps else None

    system = await nodes.start()
    view = system.view(Shy.last)
    shy = system.get(Shy, "s")
    assert await shy.go("1") == ["1"]
    with pytest.raises(HandlerFailed):
        await shy.go("bad")
    assert await shy.go("2") == ["1", "2"]
    assert view.get("s") == ("2", 2)


async def test_an_actor_that_cannot_be_made_fails_its_calls_and_the_next_ones_try_again(nodes: Nodes) -> None:
    """Also the second time, for the successor of an activation that has ended."""

    class Moody(PersistentActor[Walked, Went], name="moody"):
        moods: ClassVar[list[str]] = []

        def __init__(self) -> None:
            if self.moods and self.moods.pop(0) == "bad":
                raise ValueError("not today")

        @command
        def go(self, step: str) -> list[str]:
            if step == "bad":
                raise ValueError("no")
            self.emit(Went(step))
            return self.state.steps

    system = await nodes.start()
    moody = system.get(Moody, "m")
    Moody.moods.extend(["bad", "good", "bad"])
    with pytest.raises(Unavailable, match="not today") as unavailable:
        await moody.go("0")
    assert isinstance(unavailable.value.__cause__, ValueError)
    assert await moody.go("1") == ["1"]
    results = await asyncio.gather(*(outcome(moody.go(step)) for step in ("2", "bad", "3")))
    assert [type(result) for result in results] == [OutcomeUnknown, Unavailable, list]
    assert await moody.go("4") == ["1", "2", "3", "4"]


# --------------------------------------------------------------------------------------------------- stopping, leaving


@pytest.mark.verifies("P10")
@pytest.mark.parametrize("where", ["append on its way", "looking up a key", "recovering", "settling"])
async def test_a_node_that_stops_ends_every_call(nodes: Nodes, where: str) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, close_timeout_s=0.5)
    account = system.get(Account, "a")
    if where != "recovering":
        await account.balance()
    if where == "looking up a key":
        assert isinstance(await outcome(account.boom()), HandlerFailed), "it knows no keys any more"
    if where in ("looking up a key", "recovering"):
        journal.reads_gate = asyncio.Event()
    else:
        journal.hold()
    keyed = account.put.options(idempotency_key="k", deadline_s=1000)
    calls = [keyed(1)] + [account.put.options(deadline_s=1000)(1) for _ in range(1 if where == "settling" else 5)]
    if where == "settling":
        calls += [account.boom.options(deadline_s=1000)(), account.balance()]
    tasks = [start(outcome(call)) for call in calls]
    await turns()
    await system.stop()
    results = await asyncio.gather(*tasks)
    assert all(isinstance(result, OutcomeUnknown | Unavailable) for result in results), results
    executed = sum(isinstance(result, OutcomeUnknown) for result in results)
    assert executed <= {"append on its way": 6, "settling": 2}.get(where, 0), results


@pytest.mark.verifies("callers disconnect")
async def test_a_client_that_hangs_up_cancels_no_write(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    journal.reads_gate = asyncio.Event()
    calls = [start(account.put(1))]
    await turns()
    calls[0].cancel()
    await turns()
    assert Account.runs == [], "it has hung up before its turn"
    journal.hold()
    journal.reads_gate.set()
    calls.append(start(account.put(2)))
    await spin_until(lambda: journal.held)
    calls[1].cancel()
    await asyncio.gather(*calls, return_exceptions=True)
    journal.let_go()
    assert await account.balance() == 3


@pytest.mark.verifies("callers disconnect")
async def test_a_client_that_hangs_up_just_when_it_has_been_refused_leaves_nothing_unhandled(nodes: Nodes) -> None:
    account = (await nodes.start()).get(Account, "a")
    await account.balance()
    refused = start(account.take(1))
    await asyncio.sleep(0)
    refused.cancel()
    await asyncio.wait([refused])
    assert refused.cancelled()
    assert Account.runs == ["take 1"]
    del refused
    gc.collect()


@pytest.mark.verifies("callers disconnect")
async def test_a_client_that_hangs_up_while_its_append_is_lost_gets_it_done_all_the_same(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    journal.script.append(lost_for_lack_of_space)
    call = start(account.put(1))
    await spin_until(lambda: journal.held)
    call.cancel()
    journal.let_go()
    assert await account.balance() == 1, "it was run again although nobody waits for it"


# ------------------------------------------------------------------------------------------------------------ deadlines


@pytest.mark.verifies("P10")
async def test_a_call_whose_deadline_passes_before_its_turn_is_not_executed(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    journal.reads_gate = asyncio.Event()
    first = start(account.put(1))
    await turns()
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    with pytest.raises(Unavailable) as late:
        await account.put.options(deadline_s=0.3)(100)
    assert not isinstance(late.value, HandlerFailed)
    assert late.value.retryable
    assert 0.3 <= loop.time() - begun_s <= 0.4
    journal.reads_gate.set()
    assert await first == 1
    assert await account.balance() == 1
    assert Account.runs == ["put 1"]


@pytest.mark.parametrize("waits_for", ["its shard", "its entity"])
async def test_a_call_that_was_said_not_to_be_executed_is_not_when_what_it_waited_for_is_there(
    nodes: Nodes, waits_for: str
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    if waits_for == "its shard":
        journal.leases_fail = JournalUnavailable("cut off")
    else:
        journal.reads_gate = asyncio.Event()
    calls = [start(outcome(account.put.options(deadline_s=deadline_s)(1))) for deadline_s in (0.3, 60, 0.3)]
    await asyncio.sleep(0.5)
    assert [call.done() for call in calls] == [True, False, True]
    journal.leases_fail = None
    if journal.reads_gate is not None:
        journal.reads_gate.set()
    assert [type(result) for result in await asyncio.gather(*calls)] == [Unavailable, int, Unavailable]
    assert await account.balance() == 1
    assert Account.runs == ["put 1"]


@pytest.mark.verifies("P10")
@pytest.mark.parametrize("deadline_s", [0.01, 0.05, 0.3, 1.0, 3.33])
async def test_a_deadline_that_passes_while_the_append_is_on_its_way_is_an_unknown_outcome(
    nodes: Nodes, deadline_s: float
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, append_timeout_s=1000)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    with pytest.raises(OutcomeUnknown):
        await account.put.options(deadline_s=deadline_s)(1)
    assert deadline_s <= loop.time() - begun_s <= deadline_s + 0.1
    journal.let_go()
    assert await account.balance() == 1


@pytest.mark.parametrize("what", ["refusal", "no-op", "failure", "repetition"])
async def test_a_deadline_that_passes_while_earlier_appends_are_on_their_way_ends_in_what_is_known(
    nodes: Nodes, what: str
) -> None:
    """Without an append of its own a call has surely changed nothing; a repetition may have, the first time."""
    system = await nodes.start(journal := nodes.journal(), append_timeout_s=1000)
    account = system.get(Account, "a")
    keyed = account.put.options(idempotency_key="k", deadline_s=0.3)
    assert await keyed(5) == 5
    journal.hold()
    put = start(account.put(1))
    await turns()
    calls = {
        "refusal": lambda: account.take.options(deadline_s=0.3)(100),
        "no-op": lambda: account.nothing.options(deadline_s=0.3)(),
        "failure": lambda: account.boom.options(deadline_s=0.3)(),
        "repetition": lambda: keyed(5),
    }
    ended = await outcome(calls[what]())
    assert isinstance(ended, OutcomeUnknown if what == "repetition" else Unavailable)
    journal.let_go()
    assert await put == 6
    assert await account.balance() == 6


async def test_a_query_never_ends_with_an_unknown_outcome(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, append_timeout_s=1000)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    put = start(account.put(1))
    await turns()
    with pytest.raises(Unavailable):
        await account.balance.options(deadline_s=0.3)()
    journal.let_go()
    assert await put == 1


@pytest.mark.parametrize("fault", [lost_for_lack_of_space, lost_in_doubt])
@pytest.mark.parametrize("what", ["an event", "a refusal that is to be remembered"])
async def test_a_call_whose_append_is_lost_again_and_again_ends_in_time_and_not_at_full_speed(
    nodes: Nodes, what: str, fault: Any
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.script.extend([fault] * 1000)
    begun_s = asyncio.get_running_loop().time()
    how = account.put if what == "an event" else account.take.options(idempotency_key="k")
    result = await outcome(how.options(deadline_s=3)(1))
    assert 3 <= asyncio.get_running_loop().time() - begun_s <= 3.1
    assert isinstance(result, Unavailable if what == "an event" else OutcomeUnknown)
    assert len(journal.appends) < 20, "a full disk is not written to at full speed"
    journal.script.clear()
    assert await account.balance() == 0
    assert await account.put(1) == 1


# ------------------------------------------------------------------------------------------------------------- overload


@pytest.mark.verifies("P9")
@pytest.mark.parametrize("waits_for", ["a commit", "being opened", "a key"])
async def test_too_many_calls_of_one_entity_are_overload_at_once_and_speed_returns_by_itself(
    nodes: Nodes, waits_for: str
) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, calls_max=5)
    await system.served()
    account = system.get(Account, "a")
    keyed = account.put.options(idempotency_key="k")
    if waits_for != "being opened":
        await account.balance()
    if waits_for == "a key":
        assert isinstance(await outcome(account.boom()), HandlerFailed), "it knows no keys any more"
    if waits_for == "a commit":
        journal.hold()
    else:
        journal.reads_gate = asyncio.Event()
    calls = [start(outcome(keyed(1)))] + [start(outcome(account.put(1))) for _ in range(11)]
    await turns()
    refused = [call for call in calls if call.done()]
    assert len(refused) == 7
    for call in refused:
        error = await call
        assert isinstance(error, Overloaded)
        assert error.retryable
        assert waits_for == "being opened" or error.limit == 5
    journal.let_go()
    if journal.reads_gate is not None:
        journal.reads_gate.set()
    assert await asyncio.gather(*calls[:5]) == [1, 2, 3, 4, 5]
    assert await account.put(1) == 6


async def test_a_full_buffer_of_a_shard_answers_overloaded(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, buffer_max_calls=5, shards=1)
    journal.leases_fail = JournalUnavailable("cut off")
    calls = [start(outcome(system.get(Account, f"a{n}").put.options(deadline_s=1)(1))) for n in range(8)]
    await turns()
    assert sum(call.done() for call in calls) == 3
    assert {type(result) for result in await asyncio.gather(*calls[:5])} == {Unavailable}
    journal.leases_fail = None
    assert await system.get(Account, "a0").put(1) == 1


@pytest.mark.verifies("P9")
async def test_a_full_queue_of_the_writer_answers_overloaded_and_keeps_nothing(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, queue_max_appends=3)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    first = start(outcome(account.put(1)))
    await spin_until(lambda: journal.held)
    calls = [start(outcome(account.put(1))) for _ in range(6)]
    await turns()
    journal.let_go()
    results = [await first, *(await asyncio.gather(*calls))]
    assert {type(result) for result in results} <= {int, Overloaded}
    done = sum(isinstance(result, int) for result in results)
    assert [result for result in results if isinstance(result, int)] == list(range(1, done + 1))
    assert await account.balance() == done


async def test_a_refusal_declared_by_its_author_keeps_its_code_and_text() -> None:
    error = Rejected.rebuild("tests.broke", {"reason": "why", "details": {"left": 1}})
    assert type(error) is Broke
    assert str(error) == "why"
