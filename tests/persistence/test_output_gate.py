"""Promise P2: what leaves an entity exists only after the events it depends on are durable."""

import asyncio
from typing import Any

import pytest

from actorkit import (
    CallError,
    HandlerFailed,
    OutcomeUnknown,
    Overloaded,
    PersistentActor,
    Unavailable,
    command,
    published,
)
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from tests.persistence.actors import Account, Broke
from tests.persistence.kit import Nodes, lost_for_lack_of_space, outcome, settings, start, stored_in_doubt, turns
from tests.persistence.reaching import Caller, Step, Steps, heard
from tests.support.waiting import spin_until


def not_done(*tasks: asyncio.Future[Any]) -> bool:
    return not any(task.done() for task in tasks)


@pytest.mark.verifies("P2")
async def test_a_reply_leaves_only_after_its_append_was_acknowledged(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    journal.hold()
    reply = start(system.get(Account, "a").put(5))
    await spin_until(lambda: journal.held)
    await turns()
    assert not_done(reply)
    assert await journal.inner.read_stream("account/a", after=0, limit=10) == []
    journal.let_go()
    assert await reply == 5


async def test_calls_that_are_begun_are_handled_in_that_order_whether_anybody_waits_or_not(nodes: Nodes) -> None:
    account = (await nodes.start()).get(Account, "a")
    calls = [account.put.begin(amount) for amount in (1, 2, 3)]
    calls[1].cancel()
    refused = account.take.begin(100)
    assert await account.balance.begin() == 6
    assert [calls[0].result(), calls[2].result()] == [1, 6]
    assert isinstance(refused.exception(), Broke)


async def test_later_commands_of_an_entity_run_while_an_append_is_on_its_way(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await account.balance() == 0
    journal.hold()
    replies = [start(account.put(1))]
    await spin_until(lambda: journal.held)
    replies += [start(account.put(amount)) for amount in range(2, 101)]
    await spin_until(lambda: len(Account.runs) == 100)
    assert not_done(*replies)
    journal.let_go()
    assert await asyncio.gather(*replies) == [amount * (amount + 1) // 2 for amount in range(1, 101)]
    assert len(journal.appends) == 2, "what gathered while the first was on its way shares one commit"


@pytest.mark.verifies("P2")
async def test_queries_refusals_and_no_ops_that_saw_uncommitted_events_wait_for_them(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await account.balance() == 0
    journal.hold()
    put, query_, refusal, no_op = (
        start(call) for call in (account.put(5), account.balance(), account.take(9), account.nothing())
    )
    await spin_until(lambda: "nothing" in Account.runs)
    await turns()
    assert not_done(put, query_, refusal, no_op)
    journal.let_go()
    assert (await put, await query_, await no_op) == (5, 5, 5)
    with pytest.raises(Broke) as refused:
        await refusal
    assert refused.value.details == {"left": 5}


async def test_without_anything_uncommitted_a_query_needs_no_journal(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await account.put(3) == 3
    journal.hold()
    journal.reads_fail = AssertionError("no read is needed")
    assert await account.balance() == 3
    journal.reads_fail = None


async def test_calls_whose_answers_are_there_at_once_leave_others_their_turns(nodes: Nodes) -> None:
    """Each lets the loop go round once: 100 of them are 100 turns for everybody else."""
    account = (await nodes.start()).get(Account, "a")
    await account.balance()
    others = 0

    async def count() -> None:
        nonlocal others
        while True:
            others += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(count())
    for how in (account.balance, account.nothing):
        others = 0
        for _ in range(100):
            await how()
        assert others >= 99
    others = 0
    for _ in range(100):
        assert isinstance(await outcome(account.take(1)), Broke)
    assert others >= 99
    counting.cancel()


async def test_one_entity_waiting_for_the_disk_does_not_hold_up_anothers_queries(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    one, other = system.get(Account, "one"), system.get(Account, "other")
    assert await other.balance() == 0
    journal.hold()
    put = start(one.put(1))
    await spin_until(lambda: journal.held)
    assert await other.balance() == 0
    assert not_done(put)


@pytest.mark.verifies("P5")
@pytest.mark.parametrize("how", ["put", "query", "refusal"])
async def test_an_answer_that_saw_an_event_which_was_refused_does_not_leave_as_it_was(nodes: Nodes, how: str) -> None:
    """A's event is too large for the journal: nobody may hear of a state that includes it."""
    journal = nodes.journal(MemoryJournal(payload_max_bytes=10_000))
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    assert await account.put(10) == 10
    journal.hold()
    payload_max = journal.capabilities.payload_max_bytes
    refused = start(account.put(90, "x" * (payload_max + 1)))
    calls = {"put": account.put(1), "query": account.balance(), "refusal": account.take(50)}
    chosen = calls.pop(how)
    for call in calls.values():
        call.close()
    seer = start(chosen)
    await spin_until(lambda: journal.held)
    await turns()
    journal.let_go()
    with pytest.raises(HandlerFailed):
        await refused
    if how == "refusal":
        with pytest.raises(Broke) as broke:
            await seer
        assert broke.value.details == {"left": 10}
    else:
        assert await seer == {"put": 11, "query": 10}[how]


@pytest.mark.verifies("P5")
async def test_a_refusal_after_emit_that_saw_an_event_which_was_refused_is_decided_again(nodes: Nodes) -> None:
    journal = nodes.journal(MemoryJournal(payload_max_bytes=10_000))
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.put(10)
    journal.hold()
    refused = start(account.put(90, "x" * (journal.capabilities.payload_max_bytes + 1)))
    seer = start(account.put_then_reject(1))
    await spin_until(lambda: journal.held)
    await turns()
    journal.let_go()
    with pytest.raises(HandlerFailed):
        await refused
    with pytest.raises(Broke) as broke:
        await seer
    assert broke.value.details == {"left": 11}
    assert await account.balance() == 10


@pytest.mark.verifies("a handler raises an exception")
async def test_a_handlers_failure_that_saw_uncommitted_events_waits_for_them(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    put, boom = start(account.put(5)), start(account.boom())
    await spin_until(lambda: journal.held)
    await turns()
    assert not_done(put, boom)
    journal.let_go()
    assert await put == 5
    with pytest.raises(HandlerFailed) as failed:
        await boom
    assert isinstance(failed.value.__cause__, ZeroDivisionError)
    assert await account.balance() == 5


@pytest.mark.verifies("P2")
async def test_messages_to_others_wait_and_leave_in_order(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    caller = system.get(Caller, "c")
    await caller.names()
    await heard(system, 0)
    journal.hold()
    replies = [start(call) for call in (caller.emit_and_tell("1"), caller.tell_only("2"), caller.emit_and_tell("3"))]
    await spin_until(lambda: journal.held)
    await asyncio.sleep(0.2)
    assert not_done(*replies)
    assert await heard(system, 0) == []
    journal.let_go()
    assert await asyncio.gather(*replies) == ["1", "2", "3"]
    assert await heard(system, 5) == ["before 1", "after 1", "2", "before 3", "after 3"]


async def test_what_is_stored_is_answered_and_told_although_the_rest_cannot_be_settled(nodes: Nodes) -> None:
    """The first append is in doubt, the second lands; then the journal cannot be read."""
    journal = nodes.journal()
    system = await nodes.start(journal, deadline_default_s=60)
    caller = system.get(Caller, "c")
    await caller.names()
    journal.hold()
    journal.script.append(stored_in_doubt)
    first = start(outcome(caller.emit_and_tell("1")))
    await spin_until(lambda: journal.held)
    second, third = start(outcome(caller.emit_and_tell("2"))), start(outcome(caller.names()))
    await turns()
    journal.reads_fail = JournalUnavailable("cannot be reached")
    journal.let_go()
    assert isinstance(await first, OutcomeUnknown)
    assert await second == "2"
    assert isinstance(await third, Unavailable)
    journal.reads_fail = None
    assert await caller.names() == ["1", "2"]
    assert await heard(system, 4) == ["before 1", "after 1", "before 2", "after 2"]


@pytest.mark.verifies("a handler raises an exception")
@pytest.mark.parametrize("how", ["tell_then_reject", "tell_then_fail"])
async def test_messages_and_reminders_of_a_rejected_or_failed_command_never_leave(nodes: Nodes, how: str) -> None:
    system = await nodes.start()
    caller = system.get(Caller, "c")
    with pytest.raises(CallError):
        await getattr(caller, how)("never")
    await caller.tell_only("later")
    await asyncio.sleep(30)
    assert await heard(system, 1) == ["later"]


async def test_messages_of_a_command_that_ran_again_leave_once(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    caller = system.get(Caller, "c")
    await caller.names()
    journal.script.append(lost_for_lack_of_space)
    assert await caller.emit_and_tell("1") == "1"
    await asyncio.sleep(30)
    assert await heard(system, 2) == ["before 1", "after 1"]
    assert await caller.names() == ["1"]


async def test_messages_of_a_command_that_was_stored_in_doubt_leave_once_and_in_order(nodes: Nodes) -> None:
    """A later command is acknowledged before it is known that the earlier one was stored, too."""
    journal = nodes.journal()
    system = await nodes.start(journal, batch_max_appends=1)
    caller = system.get(Caller, "c")
    await caller.names()
    journal.script.append(stored_in_doubt)
    assert await asyncio.gather(caller.emit_and_tell("1"), caller.emit_and_tell("2")) == ["1", "2"]
    await asyncio.sleep(30)
    assert await heard(system, 4) == ["before 1", "after 1", "before 2", "after 2"]
    assert await caller.names() == ["1", "2"]


async def test_a_reminder_comes_only_when_its_commands_events_are_durable(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, append_timeout_s=1000)
    caller = system.get(Caller, "c")
    await caller.names()
    loop = asyncio.get_running_loop()
    begun_s = loop.time()
    journal.hold()
    reply = start(caller.remind_once("x", 0.3))
    await asyncio.sleep(0.1)
    assert not_done(reply)
    journal.let_go()
    await reply
    assert await caller.names() == ["wait for x"]
    assert await heard(system, 2) == ["before x", "after x"]
    assert begun_s + 0.3 <= loop.time() <= begun_s + 0.4
    assert await caller.names() == ["wait for x", "x"]
    journal.hold()
    reply = start(caller.remind_once("late", 0.3))
    await asyncio.sleep(1)
    assert await heard(system, 2) == ["before x", "after x"], "it is due, and not stored"
    journal.let_go()
    await reply
    assert (await heard(system, 4))[2:] == ["before late", "after late"]


async def test_a_reminder_that_is_set_again_each_time_repeats_until_it_is_forgotten(nodes: Nodes) -> None:
    system = await nodes.start(entities=[Account])
    caller = system.get(Caller, "c")
    await caller.remind_every("tick", 10.0)
    await asyncio.sleep(35)
    assert await heard(system, 0) == ["tick"] * 4
    await caller.stop_reminding()
    await asyncio.sleep(100)
    assert await heard(system, 0) == ["tick"] * 4


@pytest.mark.verifies("P2")
async def test_a_published_view_shows_only_what_is_durable(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal)
    view = system.view(Caller.count)
    caller = system.get(Caller, "c")
    await caller.emit_and_tell("1")
    assert view.get("c") == (1, 1)
    await heard(system, 2)
    journal.hold()
    before = journal.held
    reply = start(caller.emit_and_tell("2"))
    await spin_until(lambda: journal.held > before)
    await turns()
    assert view.get("c") == (1, 1)
    journal.let_go()
    await reply
    assert view.get("c") == (2, 2)


async def test_a_published_value_is_not_the_live_states_own_object(nodes: Nodes) -> None:
    class Shared(PersistentActor[Steps, Step], name="shared-list"):
        @command
        def step(self, name: str) -> None:
            self.emit(Step(name))

        @published
        def names(self) -> list[str] | None:
            return self.state.names

    journal = nodes.journal()
    system = await nodes.start(journal)
    view = system.view(Shared.names)
    await system.get(Shared, "s").step("1")
    journal.hold()
    second = start(system.get(Shared, "s").step("2"))
    await spin_until(lambda: journal.held == 2)
    entry = view.get("s")
    assert entry is not None
    assert entry == (["1"], 1), "the uncommitted second event shows"
    journal.let_go()
    await second


async def test_a_reply_is_not_the_live_states_own_object(nodes: Nodes) -> None:
    system = await nodes.start()
    account = system.get(Account, "a")
    first = await account.note("1")
    await account.note("2")
    first.append("mine")
    assert await account.notes() == ["1", "2"]


@pytest.mark.verifies("P2")
async def test_a_snapshot_is_stored_only_after_its_event(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, snapshot_every_events=1)
    await system.get(Account, "a").balance()
    journal.hold()
    reply = start(system.get(Account, "a").put(1))
    await spin_until(lambda: journal.held)
    await turns()
    assert await journal.inner.load_snapshots("account/a") == []
    journal.let_go()
    await reply
    await spin_until(lambda: system.snapshots.saved)
    assert [snapshot.sequence for snapshot in await journal.inner.load_snapshots("account/a")] == [1]


@pytest.mark.verifies("P9")
async def test_a_full_gate_answers_overloaded_at_once_until_answers_have_left(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, calls_max=10)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    replies = [start(outcome(account.put(1))) for _ in range(30)]
    await turns()
    assert len(Account.runs) == 10
    assert [type(reply.result()) for reply in replies if reply.done()] == [Overloaded] * 20
    journal.let_go()
    assert await asyncio.gather(*replies[:10]) == list(range(1, 11))
    assert await account.put(1) == 11


async def test_an_append_that_fails_while_the_gate_is_full_does_not_stop_the_entity(nodes: Nodes) -> None:
    journal = nodes.journal()
    system = await nodes.start(journal, calls_max=4)
    account = system.get(Account, "a")
    await account.balance()
    journal.hold()
    journal.script.append(lost_for_lack_of_space)
    replies = [start(account.put(1)) for _ in range(4)]
    await spin_until(lambda: len(Account.runs) == 4)
    await turns()
    journal.let_go()
    assert await asyncio.gather(*replies) == list(range(1, 5))
    assert await account.put(1) == 5


async def test_the_system_has_the_settings_that_it_was_given(nodes: Nodes) -> None:
    system = await nodes.start(keys_max=7)
    assert system.settings.persistence.keys_max == settings(keys_max=7).persistence.keys_max == 7
