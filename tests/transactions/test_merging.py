"""The reader of ordered projections returns each transaction whole, once, and at the place of its commit."""

import random
from itertools import groupby

import pytest

from actorkit.errors import JournalUnavailable
from actorkit.transactions.records import Layout
from actorkit.transactions.shares import transaction_id
from tests.support.tiers import slow
from tests.transactions.consumer import Consumer, identity, stored
from tests.transactions.ledger import WatchedJournal, interleave, scribe_of, stream
from tests.transactions.reading import reads_of_plain_merge

pytestmark = pytest.mark.thorough

SEEDS = [range(5), slow(range(15, 22)), pytest.param(range(100, 400), marks=pytest.mark.long)]


@pytest.mark.verifies("P24")
@pytest.mark.parametrize("removes", [False, True], ids=["", "retention"])
@pytest.mark.parametrize("seeds", SEEDS, ids=str)
@pytest.mark.parametrize("layout", [Layout.FULL, Layout.LISTING], ids=["full", "compact"])
async def test_any_history_is_read_like_its_model(seeds, removes, layout):
    """Writes, removals, restarts and failing events happen between all reads."""
    for seed in seeds:
        chance = random.Random(seed)
        scribe = await scribe_of(WatchedJournal(), shards=chance.choice([1, 2, 5]), layout=layout)
        scribe.width_max = 4 if removes else 8
        for _ in range(chance.choice([0, 60])):
            await scribe.anything(chance, removes=removes)
        consumer = Consumer(scribe.store, chance.choice([1, 2, 5, 100]))
        stop = interleave(scribe, chance, removes=removes)
        for _ in range(40):
            await consumer.step(chance.choice if chance.random() < 0.15 else None)
            if chance.random() < 0.15:
                consumer.restart()
        stop()
        await scribe.fulfil()
        seen = await consumer.finish()

        kept = {identity(each) for each in await stored(scribe.store) if each.sequence}
        if removes:
            assert len(set(seen)) == len(seen), seed
            assert kept <= set(seen) <= set(scribe.order), seed
            assert sorted(seen, key=lambda each: each[1]) == sorted(seen, key=lambda each: (each[1], each)), seed
        else:
            assert seen == scribe.order, seed
        # Events that retention removes while they are being read may come late, or not at all.
        batches = [[each for each in batch if identity(each) in kept] for batch in consumer.batches]
        runs = [id for batch in batches for id, _ in groupby(batch, transaction_id) if id]
        assert len(set(runs)) == len(runs), seed
        assert consumer.cursors[0].ahead == "", seed


async def overlapping_transfers(count):
    """A history in which every cut splits a transaction."""
    scribe = await scribe_of(WatchedJournal(), shards=16)
    for n in range(count):
        await scribe.commit(**{f"p{n % 50}": [-1], f"q{n % 50}": [0], "fees": [1]})
        if n >= 20:
            await scribe.fulfil(f"p{(n - 20) % 50}", f"q{(n - 20) % 50}")
    await scribe.fulfil()
    return scribe


async def test_catching_up_needs_no_read_for_a_transaction():
    scribe = await overlapping_transfers(1_000)
    plain, consumer = await reads_of_plain_merge(scribe.store, 200), Consumer(scribe.store, 200)
    assert await consumer.finish() == scribe.order
    assert scribe.store.reads <= plain + 4
    assert max(map(len, consumer.batches)) <= 200 + 2


async def test_a_removed_entity_is_looked_up_once():
    scribe = await overlapping_transfers(1_000)
    await scribe.remove("p1")
    await scribe.remove("p2", until=19)
    plain = await reads_of_plain_merge(scribe.store, 50)
    seen = await Consumer(scribe.store, 50).finish()
    assert scribe.store.reads <= plain + 15
    assert seen == [
        each for each in scribe.order if each[1] != stream("p1") and (each[1] != stream("p2") or each[2] > 19)
    ]


@pytest.mark.parametrize(("removed", "commands_between"), [("a", 50), ("g", 50), ("ag", 50), ("acg", 0), ("aceg", 0)])
async def test_a_wide_transaction_stays_together_without_the_entities_that_list_it(removed, commands_between):
    scribe = await scribe_of(WatchedJournal())
    await scribe.commit(**{id: [1] for id in "abcdefg"})
    for id in "dfbeca":
        await scribe.fulfil(id)
        for _ in range(1 + commands_between):
            await scribe.book("other", 1)
    for id in removed:
        await scribe.remove(id)
    consumer = Consumer(scribe.store, 2)
    await consumer.finish()
    batches = [sorted(each.stream for each in batch if transaction_id(each)) for batch in consumer.batches]
    assert [batch for batch in batches if batch] == [[stream(id) for id in "abcdefg" if id not in removed]]


async def test_each_deleted_entity_costs_one_read():
    """A read of the log behind the merge would load a whole segment of the archive again."""
    scribe = await scribe_of(WatchedJournal())
    for n in range(50):
        await scribe.commit(**{f"order{n}": [-1], "shop": [1]})
        await scribe.fulfil()
        await scribe.book(f"order{n}", 0)
        await scribe.remove(f"order{n}", until=1)
    plain = await reads_of_plain_merge(scribe.store, 50)
    seen = await Consumer(scribe.store, 50).finish()
    assert seen == [each for each in scribe.order if each[1] == stream("shop") or each[2] > 1]
    assert scribe.store.reads <= plain + 50 + 5


async def test_a_journal_without_transactions_is_read_as_before():
    scribe = await scribe_of(WatchedJournal())
    for n in range(100):
        await scribe.book(str(n % 9), 1)
    plain, consumer = await reads_of_plain_merge(scribe.store, 7), Consumer(scribe.store, 7)
    while await consumer.step():
        assert consumer.cursors[0].digest_column == consumer.cursors[0].digest
    assert (consumer.seen, scribe.store.reads) == (scribe.order, plain)


async def test_a_share_that_a_restore_stores_elsewhere_is_not_applied_again():
    async def history(*order):
        scribe = await scribe_of(WatchedJournal(), shards=1)
        await scribe.commit(a=[1, 1], b=[1], c=[-3])
        await scribe.fulfil(*order)
        return scribe

    lost, restored = await history("a", "b"), await history("b", "a")
    consumer = Consumer(lost.store, 1)
    await consumer.step()
    assert (consumer.seen, consumer.cursors[0].position) == (lost.order, 1)
    await restored.book("a", 5)
    consumer.store = restored.store
    consumer.restart()
    assert await consumer.finish() == restored.order
    assert consumer.cursors[0].ahead == ""


async def test_a_transaction_that_a_fail_over_has_lost_is_not_taken_for_a_removed_one():
    scribe, standby = await scribe_of(WatchedJournal()), await scribe_of(WatchedJournal())
    await scribe.commit(a=[1], b=[-1])
    consumer = Consumer(scribe.store, 1)
    await consumer.finish()
    assert stream("a") in consumer.reader.waits_for
    vars(scribe.store).update(vars(standby.store))
    with pytest.raises(JournalUnavailable):
        await consumer.reader.next(consumer.cursors)
    assert consumer.seen == []
