"""Every reader of the journal understands convoys. A scribe stores them step by step, without a node."""

import asyncio
import random
from contextlib import suppress
from itertools import groupby

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from actorkit import Rejected, atomically
from actorkit._base.ids import shard_of
from actorkit.errors import CallError
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.records import ANY, Append, Appended, Promise
from actorkit.journal.urls import journal_from_url
from actorkit.persistence.records import encode_rejection
from actorkit.projection import Projections, ProjectionSettings
from actorkit.testing.checkers import Operation, Outcome, read_contents
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.transactions.history import promised_records, read_transaction
from actorkit.transactions.losses import losses
from actorkit.transactions.promises import completed, convoy_body, encode_draft
from actorkit.transactions.records import (
    CallRecord,
    Layout,
    Predecessor,
    Share,
    TransactionRecord,
    record_for,
    record_in,
)
from actorkit.transactions.shares import record_at, transaction_id
from actorkit.transactions.verifying import verify_journal
from tests.checkers.journal_audit import audit_journal, check_acknowledged
from tests.projection.boxes import ask
from tests.projection.conftest import url as url
from tests.replication.kit import cli
from tests.support.tiers import slow
from tests.transactions.consumer import Consumer, identity, stored
from tests.transactions.ledger import Pocket, Scribe, WatchedJournal, interleave, stream
from tests.transactions.reading import EVENTS, caught_up, faults_of, ignored, reads_of_plain_merge, stop_at

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio]

seeds = st.integers(0, 1 << 32)
KEEPS_STATE = stream("h")
"""This pocket repeats each outcome in a record of its own, like a ``StateActor``."""


class ConvoyScribe(Scribe):
    """Also stores convoys, and keeps a model of the order that a reader must respect."""

    def __init__(self, store):
        super().__init__(store, Layout.LISTING)
        self.uses = {}
        """For each command and transaction in the serial order, whether it has events at each of its streams."""

    def _draft(self, id, amounts, command_id, key, stamp):
        self.uses.setdefault(stamp, {})[stream(id)] = bool(amounts)
        return super()._draft(id, amounts, command_id, key, stamp)

    async def convoy(self, trip, *members, rejected=(), damage=lambda at, row: row):
        """Commit members, each a dict of amounts by pocket, at the last pocket of the trip. Return their ids."""
        rows = {id: [] for id in trip}
        records = []
        time_us = next(self._stamps)
        for n, amounts in enumerate(members):
            number = next(self._stamps)
            id = f"tx:{number}"
            drafts = {}
            for pocket in filter(amounts.__contains__, trip):
                draft = self._draft(pocket, [] if n in rejected else amounts[pocket], id, id, number)
                drafts[pocket] = replace(draft, time_us=time_us)
            shares = tuple(Share(each.stream, each.expected, len(each.events)) for each in drafts.values())
            calls = tuple(CallRecord(index, "book", b"\xc0", b"") for index in range(len(shares)))
            record = TransactionRecord(id, shares, calls, layout=Layout.LISTING, follows=follows(shares, records))
            if n in rejected:
                record = replace(record, rejected=0, rejection=encode_rejection(b"", Rejected("no")), follows=())
            records.append(record)
            for index, (pocket, draft) in enumerate(drafts.items()):
                if draft.stream == KEEPS_STATE:
                    draft = replace(draft, outcome_record="copied")
                rows[pocket].append((draft, record_for(record, index)))
        rows = {id: damage(id, row) for id, row in rows.items()}
        own = rows.pop(trip[-1])
        rows = {id: row for id, row in rows.items() if row}
        await self._decide(trip[-1], own, rows)
        self.held |= rows
        return [record.id for record in records]

    async def _decide(self, id, own, rows):
        stamp = next(self._stamps)
        promises = []
        for row in rows.values():
            body = convoy_body([(encode_draft(draft), record) for draft, record in row], stamp)
            first = row[0][0]
            promises.append(Promise(first.shard, first.epoch, first.stream, body))
        batch = []
        for draft, record in sorted(own, key=lambda each: not each[0].events):
            expected = draft.expected if draft.events else ANY
            batch.append(completed(replace(draft, expected=expected), record, stamp=next(self._stamps), fulfils=False))
        if not batch:
            shard = shard_of(stream(id), self.store.shards)
            batch.append(Append(shard, self._epochs[shard], stream(id), ANY, (), stamp, b"", None, None))
        batch[0] = replace(batch[0], promises=tuple(promises))
        await self._store_all(batch)

    async def _store_all(self, batch):
        results = await self.store.append(batch)
        assert all(isinstance(each, Appended) for each in results), results

    async def fulfil(self, *ids):
        for id in ids or list(self.held):
            if not isinstance(self.held[id], list):
                await super().fulfil(id)
                continue
            batch = []
            for draft, record in self.held.pop(id):
                batch.append(completed(draft, record, stamp=next(self._stamps), fulfils=not batch))
            await self._store_all(batch)

    async def anything(self, chance, *, removes=False):
        free = [id for id in "abcdefgh" if id not in self.held]
        if len(free) < 3 or chance.random() < 0.6:
            await super().anything(chance, removes=removes)
            return
        trip = chance.sample(free, chance.randint(3, len(free)))
        members = []
        for _ in range(chance.randint(1, 7)):
            ids = chance.sample(trip, chance.randint(1, min(self.width_max, len(trip))))
            members.append({id: [1] * chance.choice([0, 1, 1, 3]) for id in ids})
        await self.convoy(trip, *members, rejected={chance.randrange(12)})

    def conflicts(self):
        """The pairs of writers, in the serial order, that share a stream at which at least one has events."""
        writers = [(number, uses) for number, uses in self.uses.items() if any(uses.values())]
        for n, (later, uses) in enumerate(writers):
            for earlier, others in writers[:n]:
                if any(uses[name] or others[name] for name in uses.keys() & others.keys()):
                    yield earlier, later


def follows(shares, earlier):
    """Return ``TransactionRecord.follows`` for a member with these shares, given the records of the earlier members."""
    found = {}
    for share in shares:
        for record in reversed(earlier):
            common = next((each for each in record.shares if each.stream == share.stream), None)
            written = next((each for each in record.shares if each.events), None)
            if common is None or written is None:
                continue
            if bool(common.events) != bool(share.events):
                found[record.id] = Predecessor(record.id, written)
            if common.events:
                break
    return tuple(found.values())


async def scribe_of(store=None, shards=4):
    store = store or WatchedJournal()
    await store.open(shards)
    return await ConvoyScribe(store).start()


async def history_of(seed, steps, store=None):
    chance = random.Random(seed)
    scribe = await scribe_of(store, shards=chance.choice([1, 2, 5]))
    for _ in range(steps):
        await scribe.anything(chance)
    return scribe


# --------------------------------------------------------------------------------------------------------- projections


@pytest.mark.verifies("P24")
@pytest.mark.parametrize("retention", ["none", "trims", "removes"])
@settings(max_examples=15)
@given(seeds)
async def test_the_merge_respects_the_order_of_any_history(retention, seed):
    """Writes, removals, restarts and failing events happen between all reads."""
    chance = random.Random(seed)
    removes = retention != "none"
    scribe = await scribe_of(shards=chance.choice([1, 2, 5]))
    scribe.width_max = 4 if removes else 6
    scribe.trims = retention == "trims"
    for _ in range(chance.choice([0, 40])):
        await scribe.anything(chance, removes=removes)
    consumer = Consumer(scribe.store, chance.choice([1, 2, 5, 100]))
    stop = interleave(scribe, chance, removes=removes)
    for _ in range(25):
        await consumer.step(chance.choice if chance.random() < 0.2 else None)
        if chance.random() < 0.2:
            consumer.restart()
    stop()
    await scribe.fulfil()
    seen = await consumer.finish()

    kept = {identity(each) for each in await stored(scribe.store) if each.sequence}
    assert len(set(seen)) == len(seen)
    assert kept <= set(seen) <= set(scribe.order)
    assert sorted(seen, key=lambda each: each[1]) == sorted(seen, key=lambda each: (each[1], each))
    batches = [[each for each in batch if identity(each) in kept] for batch in consumer.batches]
    runs = [id for batch in batches for id, _ in groupby(batch, transaction_id) if id]
    assert len(set(runs)) == len(runs)
    assert consumer.cursors[0].ahead == ""
    if not removes:
        places = {number: place for place, (number, _, _) in enumerate(seen)}
        assert [(one, other) for one, other in scribe.conflicts() if places[one] > places[other]] == []


async def test_a_member_waits_for_a_predecessor_that_is_still_a_promise():
    scribe = await scribe_of()
    first, _ = await scribe.convoy("abz", {"a": [1], "b": []}, {"b": [2], "z": [3]})
    await scribe.fulfil("b")
    consumer = Consumer(scribe.store, 1)
    assert await consumer.finish() == []
    assert first in consumer.reader.waits_for
    assert stream("a") in consumer.reader.waits_for
    await scribe.fulfil()
    assert await consumer.finish() == scribe.order


async def test_a_full_convoy_is_pulled_from_beyond_the_read_ahead():
    scribe = await scribe_of()
    await scribe.convoy("az", *[{"a": [1]}] * 127, {"a": [1], "z": [1]})
    for _ in range(20):
        await scribe.book("z", 1)
    await scribe.fulfil()
    assert await Consumer(scribe.store, 1).finish() == scribe.order


async def test_a_share_behind_an_earlier_member_is_not_taken_for_a_removed_one():
    scribe = await scribe_of()
    await scribe.commit(a=[1], y=[1])
    await scribe.fulfil()
    await scribe.remove("a")
    await scribe.convoy("az", {"a": [1]}, {"a": [2], "z": [2]})
    for _ in range(20):
        await scribe.book("z", 1)
    await scribe.fulfil()
    assert await Consumer(scribe.store, 1).finish() == scribe.order[1:]


async def test_a_removed_state_that_was_read_ahead_does_not_follow_its_successor():
    scribe = await scribe_of(shards=1)
    await scribe.book("z", 1)
    await scribe.convoy("az", *[{"a": [1]}] * 20, {"a": [1], "z": [1]})
    await scribe.fulfil()
    consumer = Consumer(scribe.store, 1)
    await consumer.step()
    await scribe.remove("a", until=20)
    versions = [version for _, name, version in await consumer.finish() if name == stream("a")]
    assert versions == [21]


async def test_a_failure_after_the_committing_record_was_removed_repeats_nothing():
    scribe = await scribe_of(shards=1)
    await scribe.commit(quiet=[], a=[1], z=[1])
    await scribe.fulfil("quiet")
    await scribe.book("other", 1)
    await scribe.fulfil("a")
    await scribe.remove("z")
    consumer = Consumer(scribe.store, 100)
    await consumer.step(lambda events: events[-1])
    assert [name for _, name, _ in await consumer.finish()] == [stream("other"), stream("a")]


async def test_catching_up_needs_no_read_for_a_member():
    scribe = await scribe_of(shards=16)
    for _ in range(20):
        await scribe.convoy("abhz", *[{"a": [1], "b": [], "h": [1]}, {"b": [1], "h": [1], "z": [1]}] * 10)
        await scribe.fulfil("h", "b", "a")
    plain = await reads_of_plain_merge(scribe.store, 200)
    assert await Consumer(scribe.store, 200).finish() == scribe.order
    assert scribe.store.reads <= plain + 4


@pytest.mark.heavy_cases("sqlite")
@pytest.mark.parametrize("fails_at", [1, slow(2), 3])
async def test_a_failing_member_holds_back_all_that_were_pulled_with_it(tmp_path, url, fails_at):
    journal = f"sqlite:///{tmp_path}/journal.db"
    scribe = await scribe_of(journal_from_url(journal), shards=1)
    await scribe.book("y", 9)
    await scribe.convoy("abz", {"a": [1]}, {"a": [2], "b": [4]}, {"b": [3], "z": [5]})
    await scribe.fulfil("b", "a")
    await scribe.store.close()
    for events_max in 100, 1:
        shown, _ = await stop_at(fails_at, journal, url, ProjectionSettings(events_max=events_max))
        assert shown == [("y", 1, 9)]
    assert [cents for _, _, cents in await caught_up(journal, url)] == [9, 1, 2, 4, 3, 5]


async def test_dropping_a_member_keeps_those_that_were_pulled_with_it(tmp_path):
    journal = f"sqlite:///{tmp_path}/journal.db"
    url = f"sqlite:///{tmp_path}/reports.db"
    scribe = await scribe_of(journal_from_url(journal), shards=1)
    await scribe.convoy("abz", {"a": [1]}, {"a": [2], "b": [4]}, {"b": [3], "z": [5]})
    await scribe.fulfil("b", "a")
    await scribe.store.close()
    _, failing = await stop_at(4, journal, url)
    assert (await cli("dead-letters", "drop", "--all", "--database", url)).exit_code == 0
    async with Projections(journal, url, [failing]) as tables:
        await tables.caught_up(failing)
        assert [cents for _, _, cents in await ask(tables, EVENTS)] == [1, 3, 5]


class CheckedJournal(FaultyJournal):
    """Audits itself after each deciding commit, when the held entities have only promises."""

    def __init__(self):
        super().__init__(MemoryJournal())
        self.problems = []

    async def append(self, batch):
        await asyncio.sleep(0.002)
        results = await super().append(batch)
        if any(each.promises for each in batch):
            self.problems += audit_journal(await read_contents(self.inner))
        return results


@pytest.mark.long_cases("1", "2")
@pytest.mark.verifies("P24")
@pytest.mark.parametrize("seed", [0, 3, slow(1), slow(2), slow(22), slow(30)])
async def test_the_convoys_of_a_node_with_faults_are_read_in_a_serial_order(actor_system, seed):
    chance = random.Random(seed)
    journal = CheckedJournal()
    system = await actor_system(Pocket, journal=journal)
    faults = [BatchFault.UNCERTAIN_LOST, BatchFault.UNCERTAIN_STORED, BatchFault.UNAVAILABLE, *[None] * 17]
    journal.on_append = lambda _: chance.choice(faults)

    async def call(caller):
        for n in range(5):
            pockets = [system.get(Pocket, id) for id in chance.sample("abcde", chance.randint(2, 3))]
            calls = [each.book([1] * chance.choice([0, 1, 1, 2])) for each in pockets]
            if chance.random() < 0.1:
                calls.append(pockets[-1].refuse())
            with suppress(CallError, Rejected):
                await atomically(*calls, idempotency_key=f"{caller}-{n}")

    await asyncio.gather(*map(call, range(24)))
    journal.on_append = None
    await atomically(*(system.get(Pocket, id).book([1]) for id in "abcde"))
    assert journal.problems == []
    assert await faults_of(journal.inner) == []

    records = await stored(journal.inner)
    described = [record_in(each.outcome) for each in records if each.outcome is not None]
    listings = {each.id: each for each in described if each.layout is not Layout.EXCERPT}
    assert any(each.follows for each in listings.values())
    for records_max in 1, 100:
        consumer = Consumer(journal.inner, records_max)
        while await consumer.step() or await consumer.step():
            pass
        events = [event for batch in consumer.batches for event in batch]
        assert len(events) == sum(each.sequence > 0 for each in records)
        versions = {}
        for id, _ in groupby(events, transaction_id):
            for share in listings[id].shares:
                assert versions.get(share.stream, 0) == share.after
                versions[share.stream] = share.after + share.events


# -------------------------------------------------------------------------------------------- verify and the checkers


@settings(max_examples=25)
@given(seeds)
async def test_any_history_is_sound(seed):
    scribe = await history_of(seed, 25)
    verified = await verify_journal(scribe.store, ignored)
    assert verified.survey.faults == []
    assert verified.pending == len(scribe.held)
    violations = audit_journal(await read_contents(scribe.store))
    assert violations == []


def without(pocket, n):
    return lambda at, row: row[:n] + row[n + 1 :] if at == pocket else row


DAMAGES = {
    "the first of a row": without("a", 0),
    "the middle of a row": without("a", 1),
    "the last of a row": without("a", 2),
    "a last share": without("b", 2),
    "a share without events": without("c", 0),
    "a whole member": lambda at, row: [each for each in row if each[1].id != "tx:1002"],
    "a row in another order": lambda at, row: row[::-1] if at == "a" else row,
    "a whole row": lambda at, row: [] if at == "a" else row,
}


@pytest.mark.parametrize("damage", DAMAGES)
async def test_damage_is_found_in_a_convoy_that_has_only_promises(damage):
    scribe = await scribe_of()
    members = {"a": [1], "b": [1]}, {"a": [1], "b": [1], "c": []}, {"a": [1], "b": [1]}
    await scribe.convoy("acbz", *members, damage=DAMAGES[damage])
    assert await faults_of(scribe.store)
    assert audit_journal(await read_contents(scribe.store))


@pytest.mark.parametrize("stored_rows", ["a", "b", "ab"])
async def test_a_member_that_one_entity_lacks_is_found_after_rows_are_stored(stored_rows):
    scribe = await scribe_of()
    await scribe.convoy("abz", *[{"a": [1], "b": [1]}] * 2, damage=without("a", 1))
    await scribe.fulfil(*stored_rows)
    (fault,) = await faults_of(scribe.store)
    assert "pocket/a lacks event 2" in fault
    assert audit_journal(await read_contents(scribe.store))


async def test_a_caller_may_have_its_reply_while_only_its_outcome_is_a_promise():
    scribe = await scribe_of()
    (id,) = await scribe.convoy("abz", {"a": [], "b": [1]})
    calls = (stream("a"), "book", ()), (stream("b"), "book", ())
    asked = Operation(number=1, client="c", entity="", name="", arguments=calls, key=id, invoked_us=0)
    history = [replace(asked, is_transaction=True, outcome=Outcome.REPLIED, value=[None, None])]
    violations = check_acknowledged(await read_contents(scribe.store), history)
    assert [each.subject for each in violations] == [stream("b")]


# ------------------------------------------------------------------------------------------------------------ history


async def test_each_append_of_a_row_is_shown_under_its_own_transaction(tmp_path):
    journal = f"sqlite:///{tmp_path}/journal.db"
    scribe = await scribe_of(journal_from_url(journal))
    members = {"a": [1], "z": [1]}, {"a": [], "z": [1]}, {"a": [2, 3], "z": [1]}
    ids = await scribe.convoy("az", *members)
    store = scribe.store
    try:
        promised = await promised_records(store, stream("a"))
        assert [(transaction_id(each), each.sequence) for each in promised] == [(ids[0], 1), (ids[2], 2), (ids[2], 3)]
        shown = []
        for id, record in zip(ids, await store.read_stream(stream("z"), after=0, limit=9), strict=True):
            assert (await record_at(store, id, stream("a"), id)).id == id
            found = await read_transaction(store, record)
            shown.append((found.summary.entities[0].status, [each.sequence for each in found.events[stream("a")]]))
        assert shown == [("promised", [1]), ("unchanged", []), ("promised", [2, 3])]
    finally:
        await store.close()
    output = (await cli("history", stream("a"), "--journal", journal)).output
    assert "to version 1." in output
    assert "to version 3." in output


# --------------------------------------------------------------------------------------------------------------- diff


@settings(max_examples=25)
@given(seeds, st.integers(0, 20), st.booleans())
async def test_a_fail_over_loses_exactly_the_later_commits(seed, steps, recovers):
    old = await history_of(seed, 20, MemoryJournal())
    new = await history_of(seed, steps, MemoryJournal())
    if recovers:
        await new.fulfil(*sorted(new.held))
    lost = [identity(each) async for each in losses(old.store, new.store, ignored) if each.sequence]
    assert sorted(lost) == sorted(old.order[len(new.order) :])


async def test_a_member_that_ran_again_after_a_fail_over_is_still_exported():
    old = await scribe_of(MemoryJournal())
    new = await scribe_of(MemoryJournal())
    await old.convoy("abz", {"a": [1], "b": [1]})
    await new.convoy("abz", {"a": [1], "b": [1]}, damage=lambda at, row: [(replace(a, time_us=9), b) for a, b in row])
    assert [identity(each) async for each in losses(old.store, new.store, ignored)] == old.order
