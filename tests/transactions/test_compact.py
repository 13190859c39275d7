"""Each entity stores only its own part of a transaction. Retries, histories and cleanup work from those parts."""

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from msgspec.structs import replace

from actorkit import (
    ActorSystem,
    IdempotencyKeyReused,
    OutcomeUnknown,
    Rejected,
    Run,
    SystemSettings,
    atomically,
    command,
    workflow,
)
from actorkit.errors import JournalUnavailable
from actorkit.journal.archive import archive_journal
from actorkit.journal.memory import MemoryJournal
from actorkit.journal.tools.copying import copy_journal
from actorkit.journal.urls import journal_from_url
from actorkit.persistence.records import Metadata, encode_metadata
from actorkit.persistence.settings import PersistenceSettings
from actorkit.sharding.settings import ShardingSettings
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from actorkit.transactions.history import TransactionReader
from actorkit.transactions.shares import transaction_id
from actorkit.transactions.verifying import verify_journal
from tests.sharding.retention.kit import MovableClock, faults_of
from tests.support.tiers import slow
from tests.support.waiting import until
from tests.transactions.bank import TooLittle, Wallet
from tests.transactions.ledger import WatchedJournal, scribe_of, stream

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio]

IDS = "abcdefg"


class Guest(Wallet, name="compact.Guest", keep_deleted=timedelta(hours=1)):
    @command
    def refuse(self) -> None:
        raise Rejected(f"not for {self.state.notes[0]}")


@workflow(name="compact.kept")
async def kept(run: Run) -> None:
    await run.atomically(run.get(Guest, "a").balance(), run.get(Guest, "b").deposit(1))


@workflow(name="compact.brief", keep=timedelta(days=1))
async def brief(run: Run) -> None:
    await run.atomically(run.get(Guest, "a").balance(), run.get(Guest, "b").deposit(1))


@pytest.fixture(params=["sqlite", slow("postgresql")])
def url(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


def node(journal="memory://", **options):
    return ActorSystem(journal, shards=4, entities=[Guest], operations="", **options)


def stay(system, key="stay", *, ids=IDS, cents=5):
    """The calls are not in the order of their entities. ``c`` has two of them, and ``e`` is only queried."""
    guests = {id: system.get(Guest, id) for id in ids}
    notes = [guests[id].note(f"secret of {id}") for id in reversed(ids) if id != "e"]
    return atomically(*notes, guests["c"].deposit(cents), guests["e"].notes(), idempotency_key=key)


REPLIES = (*(f"secret of {id}" for id in "gfdcba"), 5, [])


async def holders_of(store, text):
    """Return the ids of the entities whose records contain a text."""
    logs = [await store.read_log(shard, after=0, limit=100_000) for shard in range(store.shards)]
    records = [each for log in logs for each in log if text.encode() in each.payload + (each.outcome or b"")]
    return sorted({each.stream.partition("/")[2] for each in records})


async def outcomes_of(system, id):
    return await system.store.read_outcomes(f"compact.Guest/{id}", after=0, before=1 << 40, limit=100_000)


async def test_replies_and_rejections_are_stored_only_with_their_entity():
    async with node() as system:
        await stay(system)
        guests = [system.get(Guest, id) for id in IDS]
        await atomically(*(each.notes() for each in guests), guests[0].deposit(1))
        for _ in range(2):
            with pytest.raises(Rejected, match="not for secret of d") as raised:
                await atomically(*(each.notes() for each in guests), guests[3].refuse(), idempotency_key="no")
            assert raised.value.call_index == len(guests)
        for id in "abcdfg":
            assert await holders_of(system.store, f"secret of {id}") == [id]


async def test_a_retry_gets_all_replies_after_a_restart_a_deletion_and_archiving(url, tmp_path):
    """https://github.com/square/connect-api-examples/issues/135"""
    clock = MovableClock()
    async with node(url, clock=clock) as system:
        assert await stay(system) == REPLIES
        for id in "adg":
            await system.get(Guest, id).close()
    clock.skip(hours=2)
    async with node(url, clock=clock) as system:
        await system.served()
        await system.retention.sweep()
        assert await stay(system) == REPLIES
        later = datetime.now(UTC) + timedelta(days=60)
        await archive_journal(system.store, to=tmp_path / "archive", older_than=timedelta(days=30), now=later)
        assert await stay(system) == REPLIES
        assert await system.get(Guest, "c").balance() == 5


async def test_a_key_with_other_arguments_or_entities_is_rejected():
    """https://github.com/agentruntimecontrolprotocol/swift-sdk/issues/72"""
    async with node() as system:
        await stay(system)
        with pytest.raises(IdempotencyKeyReused) as raised:
            await stay(system, cents=6)
        assert raised.value.call_index == 6
        for ids in ("abcdef", "0bcdefg", "abcdefgh"):
            with pytest.raises(IdempotencyKeyReused):
                await stay(system, ids=ids)
        assert await system.get(Guest, "0").notes() == []


async def test_concurrent_duplicates_get_the_same_replies():
    """https://github.com/idempot-dev/idempot-js/pull/186 and https://github.com/adcontextprotocol/adcp/issues/2346"""
    async with node() as system:
        assert await asyncio.gather(*(stay(system) for _ in range(10))) == [REPLIES] * 10
        assert system.counters.transaction_doubts == 0


async def test_a_commit_that_is_reported_as_failed_still_answers_its_caller():
    """https://github.com/dotnet/orleans/pull/10123"""
    journal = FaultyJournal(MemoryJournal())

    def lose_one_answer(batch):
        if not any(append.promises for append in batch):
            return None
        journal.on_append = None
        return BatchFault.UNCERTAIN_STORED

    journal.on_append = lose_one_answer
    async with node(journal) as system:
        assert await stay(system, None) == REPLIES
        assert await system.get(Guest, "c").balance() == 5
        assert await faults_of(system.store) == []


async def test_a_retry_that_cannot_read_a_reply_has_an_unknown_outcome_and_no_effect():
    """https://github.com/cockroachdb/cockroach/issues/37866"""

    class Unreadable(MemoryJournal):
        fault = ""

        async def find_key(self, stream, key, *, since_us):
            if stream != "compact.Guest/d" or not self.fault:
                return await super().find_key(stream, key, since_us=since_us)
            if self.fault == "down":
                raise JournalUnavailable("down")
            return None

    journal = Unreadable()
    async with node(journal) as system:
        await stay(system)
        for journal.fault, cause in [("down", "down"), ("removed", "compact.Guest/d")]:
            with pytest.raises(OutcomeUnknown, match=cause):
                await stay(system)
        journal.fault = ""
        assert await stay(system) == REPLIES


async def test_a_history_lists_all_entities_and_says_when_it_cannot():
    async def summary():
        (record,) = await system.store.read_stream("compact.Guest/d", after=0, limit=1)
        return await TransactionReader(system.store, record.stream).of_event(1, transaction_id(record))

    async def remove(id):
        await system.get(Guest, id).close()
        clock.skip(days=2)
        await system.retention.sweep()

    clock = MovableClock()
    async with node(clock=clock) as system:
        await stay(system)
        await remove("a")
        found = await summary()
        assert [each.entity[-1] for each in found.entities] == [*"gfdcbae"]
        assert [each.entity[-1] for each in found.entities if each.status == "removed"] == ["a"]
        assert not found.may_have_more
        await remove("g")
        assert (await summary()).may_have_more
        assert await holders_of(system.store, "secret of a") == []
        assert (await verify_journal(system.store, lambda *_: None)).survey.faults == []


async def test_verify_finds_a_lost_share_behind_a_removed_one():
    scribe = await scribe_of(WatchedJournal())
    await scribe.commit(**{id: [1] for id in IDS})
    await scribe.fulfil(*"abcef")
    await scribe.trim("c")
    draft, _ = scribe.held.pop("d")
    await scribe.store.append([replace(draft, metadata=encode_metadata(Metadata("other", "book")), fulfils=True)])
    faults = (await verify_journal(scribe.store, lambda *_: None)).survey.faults
    assert [fault for fault in faults if stream("d") in fault]


async def test_cleanup_passes_the_records_that_must_stay(url):
    """https://github.com/icastanon/fintrack-platform/issues/16 and https://github.com/apple/foundationdb/pull/9039"""
    clock = MovableClock()
    async with node(url, clock=clock) as system:
        a, b = system.get(Guest, "a"), system.get(Guest, "b")
        await a.deposit(1)
        await system.get(kept, "1")()
        with pytest.raises(TooLittle):
            await a.withdraw.options(idempotency_key="command")(2)
        staying = await outcomes_of(system, "a")
        await system.get(brief, "1")()
        await asyncio.gather(*(atomically(a.balance(), b.deposit(1), deadline_s=60) for _ in range(120)))
        clock.skip(days=3)
        for key in ("recent", "newest"):
            await atomically(a.balance(), b.deposit(1), idempotency_key=key)
        staying += (await outcomes_of(system, "a"))[-2:]

        async def is_swept():
            await system.retention.sweep()
            return await outcomes_of(system, "a") == staying

        await until(is_swept)
        assert len(staying) == 4
        assert await atomically(a.balance(), b.deposit(1), idempotency_key="recent") == (1, 123)
    async with node(url, clock=clock) as system:
        assert await system.get(Guest, "a").deposit(1) == 2
        assert (await verify_journal(system.store, lambda *_: None)).survey.faults == []


async def test_cleanup_spares_a_transaction_whose_hop_may_be_resent():
    """https://github.com/cockroachdb/cockroach/pull/53146"""
    settings = SystemSettings(persistence=PersistenceSettings(keys_window_s=1))
    clock = MovableClock()
    async with node(clock=clock, settings=settings) as system:
        clock.wall_us = partial(int, clock.wall_us())
        await atomically(system.get(Guest, "a").deposit(1), system.get(Guest, "z").balance())
        clock.wall_us = partial(int, clock.wall_us() + 10_000_000)
        await system.retention.sweep()
        assert len(await outcomes_of(system, "z")) == 1


async def test_cleanup_does_not_turn_retention_on(url):
    """With that mark, each new run would need home, to look its id up."""
    clock = MovableClock()
    async with ActorSystem(url, shards=4, entities=[Wallet], operations="", clock=clock) as system:
        a, b = system.get(Wallet, "a"), system.get(Wallet, "b")
        for _ in range(3):
            await atomically(a.balance(), b.deposit(1))
        clock.skip(days=3)
        await system.retention.sweep()
        assert system.counters.records_removed == 3
        assert "retention" not in await system.store.features()
        assert (await verify_journal(system.store, lambda *_: None)).survey.faults == []


async def test_a_journal_that_has_had_full_records_gets_compact_ones():
    journal = MemoryJournal()
    await journal.open(4)
    await journal.use_feature("transactions")
    async with node(journal) as system:
        await stay(system)
        assert await holders_of(system.store, "secret of a") == ["a"]


async def test_a_copy_answers_retries_and_stays_compact(url, tmp_path):
    async with node(url) as system:
        await stay(system)
        with pytest.raises(Rejected):
            await atomically(*(system.get(Guest, id).refuse() for id in "cab"), idempotency_key="no")
    copy = f"sqlite:///{tmp_path}/copy.db"
    target = journal_from_url(copy)
    source = journal_from_url(url)
    await source.open(None)
    try:
        assert await copy_journal(source, target, in_use=False, progress=lambda *_: None)
    finally:
        await source.close()
        await target.close()
    async with node(copy) as system:
        assert await stay(system) == REPLIES
        with pytest.raises(Rejected, match="not for secret of c"):
            await atomically(*(system.get(Guest, id).refuse() for id in "cab"), idempotency_key="no")
        await stay(system, "next")
        assert await holders_of(system.store, "secret of a") == ["a"]


async def test_a_retry_ends_if_its_node_stops_while_it_reads_the_replies():
    class Silent(MemoryJournal):
        is_silent = False

        async def find_key(self, stream, key, *, since_us):
            if self.is_silent and stream == "compact.Guest/d":
                is_reading.set()
                await asyncio.Event().wait()
            return await super().find_key(stream, key, since_us=since_us)

    journal, is_reading = Silent(), asyncio.Event()
    async with node(journal, settings=SystemSettings(sharding=ShardingSettings(drain_timeout_s=0.01))) as system:
        await stay(system)
        journal.is_silent = True
        retry = asyncio.ensure_future(stay(system))
        await is_reading.wait()
    await until(retry.done)
    with pytest.raises(OutcomeUnknown):
        await retry


async def test_cleanup_does_not_load_the_archive(url, tmp_path, monkeypatch):
    clock = MovableClock()
    async with node(url, clock=clock) as system:
        a, b = system.get(Guest, "a"), system.get(Guest, "b")
        for _ in range(3):
            await a.deposit(1)
        later = datetime.now(UTC) + timedelta(days=60)
        await archive_journal(system.store, to=tmp_path / "archive", older_than=timedelta(days=30), now=later)
        for _ in range(3):
            await atomically(a.balance(), b.deposit(1))
        clock.skip(days=3)
        monkeypatch.delattr("actorkit.journal.archive.loading.Loader.block")
        await system.retention.sweep()
        assert system.counters.records_removed == 2
