"""Generated transactions whose hops and verdicts are late, lost and resent."""

import asyncio
import random
from itertools import groupby
from unittest.mock import patch

import pytest

from actorkit import Rejected, atomically
from actorkit.errors import CallError, OutcomeUnknown
from actorkit.journal.records import GUARD
from actorkit.persistence.calls import NOWHERE, Call
from actorkit.testing import ActorSystems
from actorkit.transactions import convoy_participant
from actorkit.transactions.departures import Departures
from actorkit.transactions.holds import Holds
from actorkit.transactions.hops import again
from actorkit.transactions.records import joined, record_for, record_in
from actorkit.transactions.shares import transaction_id
from actorkit.transactions.verifying import verify_journal
from tests.support.waiting import until
from tests.transactions.bank import NotYet, TooLittle, Wallet
from tests.transactions.consumer import Consumer, stored
from tests.transactions.late_links import FAULTS, Network, SlowJournal

pytestmark = pytest.mark.thorough

STREAMS = {name: f"transactions.Wallet/{name}" for name in "abcd"}
METHODS = ["deposit"] * 9 + ["withdraw", "overdraw", "need"] * 3 + ["balance"] * 9 + ["crash"]
KINDS = ["keyless"] * 5 + ["keyed", "twice"] + ["fenced", "forgotten"] * 2
"""``twice`` has two callers with one key. ``forgotten`` is fenced, and its order leaves the coordinator's table."""
SIGNS = {"deposit": 1, "withdraw": -1, "overdraw": -1}


class Bank(Network):
    def __init__(self, system, chance):
        super().__init__(system, chance, list(STREAMS.values()))
        self.history = []

    async def client(self, number):
        chance = self.chance
        for count in range(10):
            steps = [(name, chance.choice(METHODS)) for name in chance.sample("abcd", chance.choice([2, 3, 3, 4]))]
            steps.append((steps[0][0], chance.choice(["need", "withdraw", "deposit", "deposit"])))
            kind = chance.choice(KINDS)
            key, calls = None if kind == "keyless" else f"{number}-{count}", []
            await asyncio.gather(*(self.call(steps, kind, key, calls) for _ in range(1 + (kind == "twice"))))
            self.history.append((steps, kind, calls))
            # A late hop does the most harm just after its transaction has ended.
            if isinstance(outcome := calls[-1][1], Rejected):
                await self.deposit(steps[outcome.call_index][0])
            while self.stalled:
                self.stalled.pop()()
            if chance.random() < 0.5:
                await until(lambda: self.region.memory.all_idle)

    async def deposit(self, name):
        steps, calls = [(name, "deposit")], []
        await self.call(steps, "keyless", None, calls)
        self.history.append((steps, "keyless", calls))

    async def call(self, steps, kind, key, calls):
        """Run a transaction, and retry one with a key until it has a result. Add each id and outcome to ``calls``."""
        for attempt in range(1, 6 if key else 2):
            made = [
                getattr(self.system.get(Wallet, name), method)(*(() if method in ("balance", "crash") else (1,)))
                for name, method in steps
            ]
            call = atomically(*made, idempotency_key=key, deadline_s=self.chance.choice([1, 5] if key else [5, 30, 30]))
            if kind == "forgotten":
                coordinator = self.region._coordinator
                coordinator.unanswered = {name: each for name, each in coordinator.unanswered.items() if name[0] != key}
            if kind in ("fenced", "forgotten"):
                call.fence, call.attempt = (0, 1), min(attempt, 2)
            (outcome,) = await asyncio.gather(call, return_exceptions=True)
            assert isinstance(outcome, tuple | CallError)
            calls.append((call.command_id, outcome))
            if isinstance(outcome, tuple | Rejected):
                return


def committed(steps, kind, calls, records):
    """Check a transaction's outcomes against the journal. Return its description if it has taken effect."""
    own = [each for each in records if each.outcome and transaction_id(each) in dict(calls)]
    if not own:
        assert not any(isinstance(outcome, tuple) for _, outcome in calls)
        assert kind == "keyless" or not any(isinstance(outcome, TooLittle) for _, outcome in calls)
        return None
    assert sorted(each.stream for each in own) == sorted({STREAMS[name] for name, _ in steps}), "not stored once"
    stored = {each.stream: record_in(each.outcome) for each in own}
    record = joined(stored)
    assert stored == {share.stream: record_for(record, index) for index, share in enumerate(record.shares)}
    assert isinstance(dict(calls)[record.id], OutcomeUnknown | (tuple if record.rejected is None else TooLittle))
    # A rejection that is not remembered binds only the attempts that were sent ahead of it in the same order.
    untrue = (TooLittle if kind in ("twice", "forgotten") else Rejected) if record.rejected is None else tuple
    assert not any(isinstance(outcome, untrue) for _, outcome in calls), "an untrue outcome"
    return record if record.rejected is None else None


def balances(history, records):
    """Replay each wallet's shares in the order of its versions, and compare the replies."""
    shares, cents, versions = [], dict.fromkeys(STREAMS, 0), dict.fromkeys(STREAMS, 0)
    for steps, kind, calls in history:
        if record := committed(steps, kind, calls, records):
            replies = [outcome for _, outcome in calls if isinstance(outcome, tuple)]
            shares += [(each.after, each.events, each.stream[-1], steps, replies) for each in record.shares]
    for after, events, wallet, steps, replies in sorted(shares, key=lambda each: each[:2]):
        assert after == versions[wallet]
        versions[wallet] += events
        for index, (name, method) in enumerate(steps):
            if name == wallet:
                cents[name] += SIGNS.get(method, 0)
                assert method != "crash"
                assert cents[name] >= (method == "need")
                assert all(each[index] == (None if method == "need" else cents[name]) for each in replies)
    return cents


async def play(systems, clients=(1, 1, 2, 3)):
    chance = random.Random(systems.seed)
    journal = SlowJournal(chance)
    system = await systems(Wallet, journal=journal, shards=chance.choice([2, 8, 8]))
    bank = Bank(system, chance)
    journal.inner.on_append = lambda _: chance.choice(FAULTS) if chance.random() < 0.05 else None
    await asyncio.gather(*map(bank.client, range(chance.choice(clients))))
    await until(
        lambda: system.region.memory.all_idle and not any(each.unanswered for each in bank.links.values()), within_s=300
    )
    cents = {name: await system.get(Wallet, name).balance() for name in STREAMS}
    store = journal.inner.inner
    records, verified = await stored(store), await verify_journal(store, lambda *_: None)
    assert (verified.survey.faults, verified.pending) == ([], 0)
    consumer = Consumer(store, chance.choice([1, 5, 100]))
    while await consumer.step() or await consumer.step():
        pass
    projected = sorted((each.shard, each.position) for batch in consumer.batches for each in batch)
    assert projected == [(each.shard, each.position) for each in records if each.sequence]
    ids = [id for batch in consumer.batches for id, _ in groupby(batch, transaction_id)]
    assert len(ids) == len(set(ids)), "an ordered projection has split a transaction"
    assert cents == balances(bank.history, records)
    return system.counters


@pytest.mark.long_cases("1", "2")
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("seed", [0, 1, 2, 4, 14, 16, 18, 24])
def test_a_transaction_takes_effect_once_and_its_outcome_is_true(seed):
    """Seed 4 needs the look-up of fenced keys, 14 and 16 need ``is_recalled``, and 18 and 24 the check of the share."""
    systems = ActorSystems(seed)
    systems.run(play(systems))


@pytest.mark.long
@pytest.mark.parametrize("number", range(500))
def test_with_fresh_seeds(sim_seed, number):
    test_a_transaction_takes_effect_once_and_its_outcome_is_true(1000 * sim_seed + number)


def play_convoys(seed):
    """Return the node's counters."""
    systems = ActorSystems(seed)
    return systems.run(play(systems, clients=(6, 10)))


@pytest.mark.long_cases("1", "2")
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("seed", [0, 1, 2, 57])
def test_a_member_of_a_convoy_takes_effect_once_and_its_outcome_is_true(seed):
    counters = play_convoys(seed)
    assert counters.convoy_members > counters.convoys > 10


@pytest.mark.long
@pytest.mark.parametrize("number", range(200))
def test_convoys_with_fresh_seeds(sim_seed, number):
    play_convoys(1000 * sim_seed + number)


async def overtake_a_convoy(systems):
    """A convoy's hop from a to b arrives after its members were rejected. Return the cents that b has then.

    Only a was held when the hop was sent, and no member that could be committed has a call there.
    """
    system = await systems(Wallet, shards=8)
    a, b, c = (system.get(Wallet, name) for name in "abc")
    holds = system.region.services.provided(Holds)
    late = []

    def begin(hop, begin=holds.begin):
        if late:
            return begin(hop)
        late.append(hop)
        loop = asyncio.get_running_loop()
        hop.future = loop.create_future()
        hop.bucket = {}
        hop.deadline = loop.time() + hop.deadline_s
        hop.progress = "running"
        loop.call_at(hop.deadline, hop.expire)
        return hop.future

    with patch.object(Departures, "offer", lambda *_: True):
        await atomically(a.deposit(0), b.deposit(0), c.deposit(0))
        with patch.object(holds, "begin", begin):
            members = atomically(a.need(1), b.deposit(1)), atomically(b.deposit(1), c.need(1))
            outcomes = await asyncio.gather(*members, return_exceptions=True)
    assert [type(each) for each in outcomes] == [NotYet, NotYet]
    await c.deposit(1)
    [hop] = late
    assert len(hop.args[0].members) == 2
    copy = Call(NOWHERE, hop.pid, hop.handler, hop.args, hop.key, hop.deadline_s)
    copy.command_id = hop.command_id
    await holds.begin(copy)
    return await b.balance()


@pytest.mark.verifies("P24")
def test_a_late_convoy_cannot_commit_once_an_entity_without_a_promise_has_given_it_up():
    systems = ActorSystems()
    assert systems.run(overtake_a_convoy(systems)) == 0


@pytest.mark.mutation
def test_without_the_guard_of_such_an_entity_a_rejected_member_takes_effect(monkeypatch):
    promises_of = convoy_participant._promises

    def only_rows(*args):
        return tuple(each for each in promises_of(*args) if each.body != GUARD)

    monkeypatch.setattr(convoy_participant, "_promises", only_rows)
    systems = ActorSystems()
    assert systems.run(overtake_a_convoy(systems)) == 1


def finds_damage(seed):
    try:
        play_convoys(seed)
    except AssertionError, CallError:
        return True
    return False


@pytest.mark.mutation
@pytest.mark.timeout(600)
def test_if_a_held_entity_does_not_pass_its_doubt_on_a_violation_is_found():
    resolve = convoy_participant.ConvoyParticipant._resolve_doubt

    def aborted(*args):
        with patch.object(convoy_participant, "in_doubt", again):
            resolve(*args)

    with patch.object(convoy_participant.ConvoyParticipant, "_resolve_doubt", aborted):
        seed = next(filter(finds_damage, range(100)), None)
    assert seed is not None
    play_convoys(seed)
