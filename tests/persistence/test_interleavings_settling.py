"""Promises P3, P5, P9, P10: what waits, and in which order it leaves, when the entity has to find out what is true."""

import asyncio
from typing import Any

import pytest

from actorkit import HandlerFailed, OutcomeUnknown, Unavailable
from actorkit._base.ids import shard_of
from actorkit.errors import JournalUnavailable
from actorkit.persistence.handling.output_gate import OutputGate
from tests.persistence.actors import Account, Broke
from tests.persistence.interleaving import SHARDS, answered_after, pause, two
from tests.persistence.kit import (
    Nodes,
    late,
    lost_in_doubt,
    outcome,
    start,
    stored_in_doubt,
    stored_without_answer,
    take_over,
    turns,
)
from tests.persistence.reaching import Caller, heard
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


@pytest.mark.verifies("a bug in actorkit itself, inside an entity")
@pytest.mark.parametrize("when", ["before its append is sent", "while its append is held up", "after it was stored"])
async def test_a_crash_of_the_shell_settles_in_doubt_and_the_entity_goes_on(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, when: str
) -> None:
    """A defect of the framework: its caller is told that nobody knows, the others get what is true."""
    journal = nodes.journal()
    system = await nodes.start(journal, shards=SHARDS)
    account = system.get(Account, "a")
    assert await account.put(1) == 1
    [before] = await journal.inner.status([shard_of("account/a", SHARDS)])
    submit = OutputGate.commit
    crashes = ["a defect"]

    def crash(gate: OutputGate, answer: Any) -> None:
        if answer.call.args[0] == 10 and crashes:
            if when != "before its append is sent":
                submit(gate, answer)
            raise ZeroDivisionError(crashes.pop())
        submit(gate, answer)

    monkeypatch.setattr(OutputGate, "commit", crash)
    gate = asyncio.Event()
    if when == "after it was stored":
        journal.script.append(answered_after(gate))
        journal.leases_fail = JournalUnavailable("not yet")
    else:
        journal.hold()
    earlier = start(account.put(2))
    crashed = start(outcome(account.put(10)))
    await turns()
    later = start(account.put(3))
    query = start(account.balance())
    await turns()
    assert not any(call.done() for call in (earlier, later, query))
    journal.leases_fail = None
    journal.let_go()
    crashed_amount = 10 if when == "after it was stored" else 0
    assert isinstance(await crashed, OutcomeUnknown)
    assert await earlier == 3
    assert await later == 6 + crashed_amount
    assert await query == 6 + crashed_amount
    assert not crashes
    [after] = await journal.inner.status([shard_of("account/a", SHARDS)])
    assert after.epoch > before.epoch, "what may still have been on its way is dead"
    gate.set()


@pytest.mark.verifies("P4")
async def test_answers_that_wait_for_confirmation_leave_in_the_order_of_their_calls(nodes: Nodes) -> None:
    """The lease has run out, nobody else has had the shard, and the store takes its time to say so."""
    journal = nodes.journal()
    account = (await nodes.start(journal)).get(Account, "a")
    assert await account.put(1) == 1
    await pause(nodes)
    journal.leases_fail = JournalUnavailable("not yet")
    left: list[str] = []

    def send(name: str, call: Any) -> asyncio.Future[Any]:
        future = start(outcome(call))
        future.add_done_callback(lambda _: left.append(name))
        return future

    answers = [send("query", account.balance())]
    await turns()
    answers += [send("refusal", account.take(50)), send("put", account.put(5)), send("no-op", account.nothing())]
    answers += [send("refusal after emit", account.put_then_reject(9)), send("last", account.balance())]
    await turns()
    assert journal.held == 2, "the put is stored already"
    assert left == []
    journal.leases_fail = None
    balance, refusal, put, no_op, refused_after_emit, last = await asyncio.gather(*answers)
    assert (balance, put, no_op, last) == (1, 6, 6, 6)
    assert [type(answer) for answer in (refusal, refused_after_emit)] == [Broke, Broke]
    assert left == ["query", "refusal", "put", "no-op", "refusal after emit", "last"]


async def test_what_is_stored_is_answered_after_a_doubt_without_running_again_and_the_rest_runs_in_order(
    nodes: Nodes,
) -> None:
    """One read of the journal settles them all: queries and refusals too, by what they have seen."""
    journal = nodes.journal()
    system = await nodes.start(journal, batch_max_appends=1, deadline_default_s=20)
    account = system.get(Account, "a")
    assert await account.put(10) == 10
    journal.script.extend([stored_in_doubt, lost_in_doubt])
    journal.hold()
    Account.runs.clear()
    before = [start(outcome(call)) for call in (account.put(1), account.balance(), account.take(50), account.nothing())]
    after = [start(outcome(call)) for call in (account.put(2), account.balance(), account.take(60), account.nothing())]
    await turns()
    asked: list[int] = []
    read_events = journal.read_events

    async def counted(stream: str, *, after: int, limit: int) -> Any:
        asked.append(after)
        return await read_events(stream, after=after, limit=limit)

    journal.read_events = counted  # type: ignore[assignment, method-assign]
    journal.let_go()
    put, balance, refusal, no_op = await asyncio.gather(*before)
    assert (put, balance, refusal.details, no_op) == (11, 11, {"left": 11}, 11)
    put, balance, refusal, no_op = await asyncio.gather(*after)
    assert (put, balance, refusal.details, no_op) == (13, 13, {"left": 13}, 13)
    second_run = ["put 2", "take 60", "nothing"]
    assert Account.runs == ["put 1", "take 50", "nothing", *second_run, *second_run]
    assert asked == [0]


@pytest.mark.parametrize("was_stored", [True, False])
async def test_a_call_whose_shard_went_elsewhere_is_looked_up_by_whoever_has_it_next(
    nodes: Nodes, was_stored: bool
) -> None:
    """That the journal does not have it yet says nothing as long as the shard is another one's."""
    first, second, journal = await two(nodes)
    account = first.get(Account, "a")
    assert await account.put(1) == 1
    gate = asyncio.Event()
    journal.script.append(stored_without_answer if was_stored else late(gate))
    put = start(account.put(2))
    await turns()
    await pause(nodes, first)
    assert await second.get(Account, "a").put(10) == (13 if was_stored else 11)
    gate.set()
    await asyncio.sleep(3)
    assert not put.done()
    await second.stop()
    assert await put == (3 if was_stored else 13)
    assert await account.balance() == 13


async def test_a_shard_that_is_lost_just_when_a_key_is_to_be_looked_up_harms_nobody(nodes: Nodes) -> None:
    system = await nodes.start(nodes.journal(), shards=SHARDS)
    account = system.get(Account, "a")
    assert isinstance(await outcome(account.boom()), HandlerFailed), "it knows no keys any more"
    call = account.put.options(idempotency_key="k").begin(1)
    shard = system.region.shard_of("account/a")
    system.region.leases._lose([shard])
    assert await call == 1
    assert await account.balance() == 1
    assert nodes.fatal == []


async def test_an_activation_whose_shard_is_lost_while_it_is_being_opened_settles_nothing_any_more(
    nodes: Nodes,
) -> None:
    """Its calls have gone elsewhere, and the shard's new epoch is for others."""
    journal = nodes.journal()
    system = await nodes.start(journal, shards=SHARDS)
    account = system.get(Account, "a")
    assert await account.put(1) == 1
    shard = system.region.shard_of("account/a")
    journal.hold()
    calls = [start(outcome(call)) for call in (account.put(2), account.boom(), account.put(3))]
    await turns()
    system.region.leases._lose([shard])
    await spin_until(lambda: shard.ready)
    assert shard.epoch == 2
    journal.let_go()
    put, failed, last = await asyncio.gather(*calls)
    assert (put, type(failed), last) == (3, HandlerFailed, 6)
    await asyncio.sleep(5)
    assert shard.epoch == 2


@pytest.mark.verifies("P9")
@pytest.mark.parametrize("failures", [1, 3])
async def test_one_lost_append_of_many_costs_each_command_behind_it_one_more_run(nodes: Nodes, failures: int) -> None:
    """What is behind it is on its way, one append after the other, and conflicts."""
    journal = nodes.journal()
    system = await nodes.start(journal, batch_max_appends=1, deadline_default_s=60)
    account = system.get(Account, "a")
    assert await account.put(0) == 0
    Account.runs.clear()
    commands = 200
    for _ in range(failures):
        journal.script.extend([*[None] * 5, lost_in_doubt])
    answers = await asyncio.gather(*(account.put(1) for _ in range(commands)))
    assert answers == list(range(1, commands + 1))
    assert len(Account.runs) <= (failures + 1) * commands
    assert len(journal.appends) <= 1 + (failures + 1) * commands


@pytest.mark.verifies("P4")
async def test_what_waits_for_confirmation_leaves_in_order_although_the_entity_settles_meanwhile(nodes: Nodes) -> None:
    """Whoever asked for the confirmation is not there any more when it comes."""
    journal = nodes.journal()
    system = await nodes.start(journal, deadline_default_s=20)
    account, caller = system.get(Account, "a"), system.get(Caller, "c")
    assert await account.put(1) == 1
    await caller.names()
    await pause(nodes)
    journal.leases_fail = JournalUnavailable("not yet")
    calls: list[Any] = [account.balance(), account.put(1), account.boom(), account.balance()]
    calls += [caller.names(), caller.emit_and_tell("1"), caller.tell_then_fail("2"), caller.emit_and_tell("3")]
    answers = [start(outcome(call)) for call in calls]
    await turns()
    assert not any(answer.done() for answer in answers)
    journal.leases_fail = None
    balance, put, failed, last, *others = await asyncio.gather(*answers)
    assert (balance, put, type(failed), last) == (1, 2, HandlerFailed, 2)
    assert [type(answer) for answer in others] == [list, str, HandlerFailed, str]
    assert await heard(system, 4) == ["before 1", "after 1", "before 3", "after 3"]


@pytest.mark.verifies("P10")
async def test_stopping_ends_every_call_wherever_it_is(nodes: Nodes) -> None:
    """Waiting for another's shard, for a commit, for confirmation, for keys, for what is true.

    What ended ``Unavailable`` is not in the journal, and what was answered is.
    """
    [foreign, committing, confirming, recovering, settling, looked_up] = own = accounts_of_different_shards(6)
    journal = nodes.journal()
    await journal.open(SHARDS)
    await take_over(journal.inner, shard_of(f"account/{foreign}", SHARDS))
    first = await nodes.start(journal, deadline_default_s=1000, close_timeout_s=0.5, lease_s=1000)
    for id in (committing, confirming, settling, looked_up):
        assert await first.get(Account, id).put(1) == 1
    accounts = {id: first.get(Account, id) for id in own}
    assert isinstance(await outcome(accounts[looked_up].boom()), HandlerFailed), "it knows no keys any more"
    first.region.services.undo.failing.clear()  # So the next failure ends its activation too.
    journal.hold()
    journal.script.append(lost_in_doubt)
    calls = {
        "of another": accounts[foreign].put(10),
        "committing": accounts[committing].put(10),
        "behind a commit": accounts[committing].balance(),
        "in doubt": accounts[settling].put(10),
        "failed": accounts[settling].boom(),
        "behind a failure": accounts[settling].put(20),
    }
    tasks = {name: start(outcome(call)) for name, call in calls.items()}
    await turns()

    async def hang(*args: Any, **how: Any) -> Any:
        await asyncio.get_running_loop().create_future()

    journal.heartbeat = hang  # type: ignore[method-assign]
    nodes.clock.lease_offset_s += 1000
    tasks["to be confirmed"] = start(outcome(accounts[confirming].balance()))
    journal.reads_gate = asyncio.Event()
    tasks["looking up a key"] = start(outcome(accounts[looked_up].put.options(idempotency_key="k")(10)))
    tasks["behind it"] = start(outcome(accounts[looked_up].put(20)))
    tasks["recovering"] = start(outcome(accounts[recovering].put(10)))
    await turns()
    assert not any(task.done() for task in tasks.values())
    await first.stop()
    await turns()
    assert [name for name, task in tasks.items() if not task.done()] == []
    results = {name: task.result() for name, task in tasks.items()}
    honest = OutcomeUnknown | Unavailable | HandlerFailed | int
    assert [name for name, result in results.items() if not isinstance(result, honest)] == []
    await journal.inner.leave("another")
    second = await nodes.start(nodes.journal(journal.inner))
    balances = {id: await second.get(Account, id).balance() for id in own}
    not_executed = {
        "of another": foreign,
        "behind a failure": settling,
        "looking up a key": looked_up,
        "behind it": looked_up,
        "recovering": recovering,
    }
    for name, id in not_executed.items():
        assert isinstance(results[name], Unavailable), name
        assert balances[id] == (0 if id in (foreign, recovering) else 1), name


def accounts_of_different_shards(count: int) -> list[str]:
    by_shard: dict[int, str] = {}
    for number in range(1_000):
        by_shard.setdefault(shard_of(f"account/s{number}", SHARDS), f"s{number}")
    return list(by_shard.values())[:count]
