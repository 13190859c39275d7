"""The steps of a message, a transaction and a lease between two partitions, one by one, on both kinds of store."""

from itertools import permutations

import pytest
from msgspec.structs import replace

from actorkit._base.ids import shard_of
from actorkit.errors import JournalUnavailable
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.notes import DECISION, INTENT, RECEIPT
from actorkit.journal.partitioned.partition import Partition
from actorkit.journal.partitioned.store import PartitionedStore
from actorkit.journal.postgres import PostgresJournal
from actorkit.journal.records import (
    ANY,
    Acquired,
    Append,
    Appended,
    Conflict,
    Gone,
    Held,
    Outdated,
    Promise,
    Refused,
    Reminder,
    Sending,
    Settlement,
)
from tests.support.partitions import journal_in_schemas, wait_for_late_partitions
from tests.support.waiting import until

SHARDS = 4


def stream_in(shard, type="box"):
    return next(name for n in range(1_000) if shard_of(name := f"{type}/{n}", SHARDS) == shard)


HERE, THERE = stream_in(0), stream_in(1)


@pytest.fixture(params=["memory", pytest.param("postgres", marks=pytest.mark.slow)])
async def router(request, monkeypatch):
    wait_for_late_partitions(monkeypatch)
    if request.param == "memory":
        store = PartitionedStore([Partition(n, MemoryJournal()) for n in range(2)])
    else:
        store = PostgresJournal(journal_in_schemas(request.getfixturevalue("postgres"), 2, shards=SHARDS))
    await store.open(SHARDS)
    await store.heartbeat("a", b"", joins=True)
    await store.acquire(range(SHARDS), owner="a")
    yield store.router
    await store.close()


def append(stream, **what):
    return Append(shard_of(stream, SHARDS), 1, stream, ANY, (), 1, b"", **what)


async def results(router, *batch):
    return [type(each) for each in await router.append(batch)]


async def waiting(router):
    page = await router.read_due(range(SHARDS), until_us=10, limit=10, skip=())
    return [number for due in page.items for number, _ in due.calls]


async def send(router, count, sender=THERE, receiver=HERE):
    """Send messages, and return the appends that handle them."""
    (sent,) = await router.append([append(sender, sends=(Sending(receiver, b"call"),) * count)])
    return [append(receiver, settles=Settlement(sender, (sent.position << 12) + n)) for n in range(count)]


async def notes(router, kind):
    return [note for each in router.partitions.all async for page in each.notes(kind, range(SHARDS)) for note in page]


def cut_off(router, monkeypatch, number):
    async def fail(work):
        raise JournalUnavailable("down")

    monkeypatch.setattr(router.partitions.all[number], "call", fail)


@pytest.mark.parametrize("sender", [THERE, stream_in(1, "inbox")])
async def test_a_message_is_handled_once_before_and_after_its_receipt_is_swept(router, sender):
    (handled,) = await send(router, 1, sender)
    asked = [replace(handled.settles, receiver=HERE)]
    assert await router.unacknowledged(asked) == [True]
    assert await results(router, handled, handled) == [Appended, Gone]
    for _ in range(2):
        assert await results(router, handled) == [Gone]
        assert await router.unacknowledged(asked) == [False]
        await router.sweep()
    assert await waiting(router) == await notes(router, RECEIPT) == []


async def test_a_message_below_the_mark_needs_its_sender_and_is_not_overtaken(router, monkeypatch):
    (late,) = await send(router, 1)
    await router.append(await send(router, 1, receiver=stream_in(2)))
    await router.sweep()
    (newer,) = await send(router, 1)
    with monkeypatch.context() as patch:
        cut_off(router, patch, 1)
        assert await results(router, late, append(stream_in(2), outcome=b"x"), newer) == [Conflict, Appended, Conflict]
    assert await results(router, late, newer) == [Appended, Appended]


async def test_a_sweep_takes_all_pages_of_all_shards(router):
    for shard in (0, 2):
        await router.append(await send(router, 1_100, receiver=stream_in(shard)))
    assert len(set(await notes(router, RECEIPT))) == 2_200
    await router.sweep()
    assert await waiting(router) == await notes(router, RECEIPT) == []


async def test_a_sweep_takes_one_commit_at_each_sender_however_many_partitions_have_received():
    commits = []

    class Counting(MemoryJournal):
        async def acknowledge(self, receipts):
            commits.append(len(receipts))
            await super().acknowledge(receipts)

    router = PartitionedStore([Partition(n, Counting()) for n in range(SHARDS)])
    await router.open(SHARDS)
    await router.heartbeat("a", b"", joins=True)
    await router.acquire(range(SHARDS), owner="a")
    for sender, receiver in permutations(map(stream_in, range(SHARDS)), 2):
        await router.append(await send(router, 1, sender, receiver))
    await router.sweep()
    await router.close()
    assert commits == [SHARDS - 1] * SHARDS


async def test_an_old_rejection_does_not_apply_to_the_retry(router):
    (first,) = await send(router, 1)
    await router.append([replace(first, settles=replace(first.settles, refusal=b"no"))])
    receipts = await notes(router, RECEIPT)
    await router.sweep()
    (letter,) = await router.read_rejected(after=0, limit=10)
    assert (letter.sender, letter.target, letter.call, letter.refusal) == (THERE, HERE, b"call", b"no")
    assert await router.retry_rejected(letter.id)
    await router.messages.needless(router.partitions.all[1], receipts)  # by a node that was paused
    (number,) = await waiting(router)
    again = append(HERE, settles=Settlement(THERE, number))
    assert await results(router, first, again, again) == [Gone, Appended, Gone]


async def test_a_retried_reminder_of_an_entity_named_inbox_is_handled_in_its_own_partition(router):
    stream = stream_in(1, "inbox")
    rejected = append(stream, settles=Settlement(stream, 5, "tidy", b"no"))
    await router.append([append(stream, reminders=(Reminder("tidy", 5, b"call"),)), rejected])
    (letter,) = await router.read_rejected(after=0, limit=10)
    await router.retry_rejected(letter.id)
    (number,) = await waiting(router)
    assert await results(router, append(stream, settles=Settlement(stream, number))) == [Appended]
    assert await waiting(router) == []


async def hold(router):
    """Store an intent of HERE. Return it, and the append of THERE that decides the transaction."""
    intent = router.decisions.intent_for(append(HERE), THERE)
    assert await results(router, intent) == [Appended]
    return intent, append(THERE, outcome=b"x", promises=(Promise(0, 1, HERE, b"body", intent.promises[0].intent),))


async def test_the_next_owner_finds_a_decision_which_stays_until_it_is_fulfilled(router):
    _, decide = await hold(router)
    assert await router.decisions.read_promises([0], after=(-1, ""), limit=9) == []
    assert await results(router, decide) == [Appended]
    await router.sweep()
    await router.acquire([0], owner="a")
    promises = [Promise(0, 0, HERE, b"body")]
    assert await router.decisions.read_promises([0], after=(-1, ""), limit=9) == promises
    assert await router.decisions.resolve({0: 2}) == (promises, [])
    assert await results(router, replace(append(HERE, fulfils=True), epoch=2)) == [Appended]
    await router.sweep()
    assert await notes(router, INTENT) == await notes(router, DECISION) == []


async def test_the_next_owner_fences_a_late_decision_once_its_partition_answers(router, monkeypatch):
    _, decide = await hold(router)
    await router.acquire([0], owner="a")
    with monkeypatch.context() as patch:
        cut_off(router, patch, 1)
        promises, undecided = await router.decisions.resolve({0: 2})
    assert (promises, [intent.stream for intent, _ in undecided]) == ([], [HERE])
    assert await router.decisions.resolve({0: 2}) == ([], [])
    assert await router.append([decide]) == [Outdated((0,))]


async def test_withdrawing_an_intent_leaves_that_of_the_next_transaction(router):
    (aborted, _), (_, decide) = await hold(router), await hold(router)
    router.decisions.withdraw(aborted)

    async def is_left():
        return [each.number for each in await notes(router, INTENT)] == [decide.promises[0].intent]

    await until(is_left)
    assert await results(router, replace(decide, promises=(Promise(0, 1, HERE, b"body"),))) == [Refused]


async def test_a_late_acquisition_fences_nobody(router):
    await router.heartbeat("b", b"", joins=True)
    assert await router.acquire([1], owner="b") == [Held(1, 1, "a")]
    await router.leave("a")
    assert await router.acquire([1], owner="b") == [Acquired(1, 2, 0)]
    assert await router.partitions.all[1].store.crossings.take_leases({1: 1}, owner="a") == []
    assert [(each.owner, each.epoch) for each in await router.status([1, 3])] == [("b", 2), ("", 1)]
