"""Deduplication on busy entities: keys, workflow steps, resent commands and redeliveries share reads and commits."""

import asyncio
import random

import pytest

from actorkit import Event, PersistentActor, State, applies, command
from actorkit.errors import IdempotencyKeyReused, JournalUnavailable, Overloaded, Unavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.persistence.calls import Call
from actorkit.persistence.messages import DELIVERY
from tests.persistence.actors import Account, Broke
from tests.persistence.kit import lost_for_lack_of_space, outcome, sent, start, turns
from tests.persistence.many_keys import SlowJournal, put, put_all
from tests.support.waiting import spin_until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("entities", [1, 200])
async def test_keyed_commands_share_reads_and_commits_also_after_a_restart(nodes, entities):
    first = SlowJournal()
    async with nodes.running(first, keys_in_memory=4) as system:
        replies = await put_all([system.get(Account, f"{n}") for n in range(entities)], range(3_000))
    second = SlowJournal(first.inner)
    system = await nodes.start(second)
    accounts = [system.get(Account, f"{n}") for n in range(entities)]
    again = await put_all(accounts, range(1_500, 4_500))
    assert all(again[key] == replies[key] for key in range(1_500, 3_000))
    assert sum([await account.balance() for account in accounts]) == 4_500
    for journal in (first, second):
        assert journal.calls["append"] < 100
        assert 0 < journal.calls["find_keys"] < 100
        assert journal.calls["find_key"] == journal.calls["count_keys"] == 0


async def test_a_store_without_bulk_reads_still_shares_commits(nodes):
    journal = nodes.journal()
    system = await nodes.start(journal, keys_in_memory=4)
    account = system.get(Account, "a")
    replies = await put_all([account], range(1_000))
    assert await put_all([account], range(1_000)) == replies
    assert sorted(replies.values()) == list(range(1, 1_001))
    assert len(journal.appends) < 50


async def test_the_first_keys_of_a_new_entity_need_no_read(nodes):
    journal = SlowJournal()
    account = (await nodes.start(journal)).get(Account, "a")
    assert [await put(account, f"k{n}") for n in range(50)] == list(range(1, 51))
    assert set(journal.calls) == {"append"}


async def test_keys_are_looked_up_while_earlier_commands_are_committed(nodes):
    journal = SlowJournal()
    account = (await nodes.start(journal, keys_in_memory=0)).get(Account, "a")
    await put(account, "first")
    journal.hold()
    calls = []
    for number in range(3):
        calls.append(start(put(account, f"k{number}", 10 + number)))
        await spin_until(lambda number=number: f"put {10 + number}" in Account.runs)
    journal.let_go()
    assert await asyncio.gather(*calls) == [11, 22, 34]


@pytest.mark.verifies("P3")
async def test_a_key_that_is_stored_while_the_read_misses_it_acts_once(nodes):
    journal = SlowJournal()
    account = (await nodes.start(journal, keys_in_memory=0)).get(Account, "a")
    await put(account, "first")
    journal.hold()
    original = start(put(account, "k", 10))
    await spin_until(lambda: "put 10" in Account.runs)
    journal.reads_gate, reads = asyncio.Event(), journal.calls["find_keys"]
    other, repeated = start(put(account, "other", 100)), start(put(account, "k", 10))
    await spin_until(lambda: journal.calls["find_keys"] > reads)
    journal.let_go()
    assert await original == 11
    journal.reads_gate.set()
    assert (await other, await repeated, await account.balance()) == (111, 11, 111)


async def test_a_failed_read_fails_only_the_calls_that_needed_it(nodes):
    journal = SlowJournal()
    account = (await nodes.start(journal, keys_in_memory=0)).get(Account, "a")
    await put(account, "first")
    journal.reads_fail = JournalUnavailable("the network is down")
    calls = [start(outcome(call)) for call in (put(account, "first"), account.put(10), put(account, "new"))]
    repeated, keyless, new = await asyncio.gather(*calls)
    assert keyless == 11
    for error in (repeated, new):
        assert isinstance(error, Unavailable)
        assert "the network is down" in str(error)
    journal.reads_fail = None
    assert (await put(account, "first"), await put(account, "new")) == (1, 12)


async def test_a_limit_on_keys_is_exact_under_concurrent_calls_and_after_a_restart(nodes):
    journal = SlowJournal()
    async with nodes.running(journal, keys_max=100) as system:
        await put_all([system.get(Account, "a")], range(60))
    account = (await nodes.start(SlowJournal(journal.inner), keys_max=100)).get(Account, "a")
    replies = await asyncio.gather(*(outcome(put(account, f"k{key}")) for key in range(50, 150)))
    assert replies[:50] == list(range(51, 101))
    assert all(isinstance(reply, Overloaded) for reply in replies[50:])


@pytest.mark.verifies("P3")
@pytest.mark.randomized
@pytest.mark.long_cases("[4-9]", "??")
@pytest.mark.parametrize("case", range(25))
async def test_keys_agree_with_a_dictionary_whatever_the_timing(nodes, case):
    """Calls of one sender are handled in order, so a dictionary says what each must return."""
    rng, inner = random.Random(case), MemoryJournal()
    balance, answers = 0, {}
    for _ in range(3):
        journal = SlowJournal(inner, lambda: rng.choice([0, 0.001, 0.02]))
        journal.script.extend(rng.choices([None, lost_for_lack_of_space], weights=[9, 1], k=20))
        async with nodes.running(journal, keys_in_memory=rng.choice([0, 5, 1_000])) as system:
            account, calls, expected = system.get(Account, "a"), [], []
            for _ in range(80):
                key = None if rng.random() < 0.2 else f"k{rng.randrange(len(answers) + 5)}"
                name, amount = rng.choice([("put", 1), ("take", 2)])
                if key in answers:
                    asked, answer = answers[key]
                    expected.append(answer if asked == name else IdempotencyKeyReused)
                elif name == "take" and balance < amount:
                    expected.append(Broke)
                else:
                    balance += amount if name == "put" else -amount
                    expected.append(balance)
                if key is not None:
                    answers.setdefault(key, (name, expected[-1]))
                calls.append(getattr(account, name).options(idempotency_key=key).begin(amount))
                if rng.random() < 0.4:
                    await asyncio.sleep(rng.choice([0, 0.001, 0.01]))
            replies = await asyncio.gather(*calls, return_exceptions=True)
            assert [reply if isinstance(reply, int) else type(reply) for reply in replies] == expected
            assert await account.balance() == balance


async def test_steps_that_may_have_run_are_looked_up_together_and_never_expire(nodes):
    journal = SlowJournal()
    system = await nodes.start(journal, keys_in_memory=0)
    account = system.get(Account, "a")
    shard = system.region.shard_of("account/a")
    await account.put(0)

    def step(number, attempt):
        call = put(account, f"run/{number}#1")
        call.fence = shard.number, shard.tenure
        return sent(system, call, attempt=attempt)

    assert await asyncio.gather(*(step(number, 1) for number in range(200))) == list(range(1, 201))
    assert journal.calls["find_keys"] == 0
    nodes.clock.wall_offset_us += 100 * 24 * 3_600_000_000
    journal.calls.clear()
    assert await asyncio.gather(*(step(number, 2) for number in range(400))) == list(range(1, 401))
    assert journal.calls.total() <= 4


async def test_a_resent_command_skims_the_events_of_a_busy_entity(nodes):
    journal = SlowJournal()
    system = await nodes.start(journal, recovery_page_events=100, snapshot_every_events=0)
    account = system.get(Account, "a")
    await asyncio.gather(*(sent(system, account.put(1), command_id=f"c{number}") for number in range(2_000)))
    journal.calls.clear()
    again = [sent(system, account.put(1), command_id=id, attempt=2) for id in ("c750", "new", "c1999", "new")]
    assert await asyncio.gather(*again) == [751, 2_001, 2_000, 2_001]
    # Read in full: the two pages that have the ids, the stream's first page, and the page of the second look-up.
    assert journal.calls["read_stream"] == 4


async def test_the_search_for_a_resent_command_ends_at_its_age(nodes):
    journal = SlowJournal()
    system = await nodes.start(journal, recovery_page_events=10, clocks_differ_max_s=5)
    account = system.get(Account, "a")
    for _ in range(300):
        await account.put(1)
        await asyncio.sleep(0.1)
    journal.calls.clear()
    assert await sent(system, account.put(1), command_id="new", attempt=2) == 301
    assert 5 <= journal.calls["skim_events"] <= 6


async def test_a_resent_command_behind_its_first_attempt_acts_once(nodes):
    system = await nodes.start(SlowJournal())
    account = system.get(Account, "a")
    await account.put(1)
    attempts = [("other", 2), ("c", 1), ("c", 2)]
    calls = [sent(system, account.put(1), command_id=id, attempt=attempt) for id, attempt in attempts]
    assert await asyncio.gather(*calls) == [2, 3, 3]


class Sent(Event, name="tests.many_keys.sent"):
    pass


class SenderState(State):
    @applies(Sent)
    def sent(self, event: Sent) -> None:
        pass


class Sender(PersistentActor[SenderState, Sent], name="many_keys_sender"):
    @command
    def pay(self) -> None:
        self.emit(Sent())
        self.send(self.get(Account, "a").put(1))


async def test_redeliveries_from_many_senders_are_looked_up_together(nodes, monkeypatch):
    journal = SlowJournal()
    system = await nodes.start(journal, entities=[Sender, Account])
    held, begin = [], system.region.begin

    def hold_deliveries(call):
        if call.handler is not DELIVERY:
            return begin(call)
        call.progress, call.bucket, call.future = "running", {}, asyncio.get_running_loop().create_future()
        held.append(call)
        return call.future

    monkeypatch.setattr(system.region, "begin", hold_deliveries)
    await asyncio.gather(*(system.get(Sender, f"{number}").pay() for number in range(100)))
    await spin_until(lambda: len(held) == 100)
    monkeypatch.undo()

    def redeliver(calls):
        return asyncio.gather(*(sent(system, Call(system.region, c.pid, DELIVERY, c.args), attempt=2) for c in calls))

    await redeliver(held[:40])
    await turns()
    journal.calls.clear()
    await redeliver([*held, held[-1]])
    assert await system.get(Account, "a").balance() == Account.runs.count("put 1") == 100
    assert journal.calls["unacknowledged"] == 2
    assert journal.calls["append"] <= 2
