"""`actorkit journal verify` finds half-stored transactions, and takes nothing else for one."""

import asyncio
import random
from datetime import UTC, datetime, timedelta

import pytest

from actorkit import ActorSystem, Rejected, atomically
from actorkit.journal.archive import archive_journal
from actorkit.journal.tools.survey import survey
from actorkit.journal.urls import journal_from_url
from actorkit.projection import Projections
from actorkit.transactions import verifying
from tests.projection.boxes import ask
from tests.projection.kit import decide
from tests.replication.kit import cli
from tests.sharding.retention.kit import MovableClock
from tests.support.tiers import slow
from tests.transactions.ledger import Ledger, Pocket, WatchedJournal, interleave, run_sql, scribe_of, transfer
from tests.transactions.reading import faults_of, ignored

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio]


@pytest.fixture(params=["sqlite", slow("postgresql")])
def journal(request, tmp_path):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/journal.db"
    server = request.getfixturevalue("postgres")
    return f"{server.url}&schema={server.new_schema()}"


@pytest.fixture
async def scribe(journal):
    """One shard. Records 1 to 5 are a whole transaction, and record 6 has committed one with two promises."""
    scribe = await scribe_of(journal_from_url(journal), shards=1)
    await scribe.commit(a=[-1, -2], b=[1], quiet=[], z=[2])
    await scribe.fulfil()
    await scribe.commit(a=[-1], silent=[], z=[1])
    yield scribe
    await scribe.store.close()


async def test_promises_are_pending_until_they_are_lost(scribe, journal):
    result = await cli("journal", "verify", journal)
    assert result.exit_code == 0
    assert "transactions: 2." in result.output
    await run_sql(journal, "DELETE FROM promise")
    result = await cli("journal", "verify", journal)
    assert result.exit_code == 1
    assert "Faults found: 2" in result.output
    assert "pocket/a lacks event 3" in result.output
    assert "pocket/silent lacks its record" in result.output


DAMAGES = {
    "the commit is lost": (
        "DELETE FROM record WHERE log = 6; UPDATE shard SET head = 5",
        "was not committed: ledger.pocket/z lacks event 2",
    ),
    "a share has another id": (
        "UPDATE record SET metadata = (SELECT metadata FROM record WHERE log = 6) WHERE log = 2",
        "pocket/a lacks some of the events 1 to 2",
    ),
    "a share has no outcome": ("UPDATE record SET outcome = NULL WHERE log = 4", "pocket/b describes it differently"),
    "a share has another description": (
        "UPDATE record SET outcome = (SELECT outcome FROM record WHERE log = 6) WHERE log = 1",
        "position 1 (ledger.pocket/z, event 1): it belongs to transaction tx:1000, but lacks",
    ),
    "a promise is cut": ("UPDATE promise SET body = substr(body, 1, 9)", "promise of ledger.pocket/a cannot be read"),
    "a promise has another stream": (
        "UPDATE promise SET stream = 'ledger.pocket/b' WHERE stream = 'ledger.pocket/a'",
        "promise of ledger.pocket/b is an append to ledger.pocket/a",
    ),
    "a promise does not follow": (
        "UPDATE record SET sequence = 3 WHERE log = 3",
        "promise of ledger.pocket/a follows event 2",
    ),
}


@pytest.mark.parametrize("damage", [slow(name) if n else name for n, name in enumerate(DAMAGES)])
async def test_damage_is_reported(scribe, journal, damage):
    sql, fault = DAMAGES[damage]
    await run_sql(journal, sql)
    assert fault in "\n".join(await faults_of(scribe.store))


async def test_retention_elsewhere_does_not_excuse_a_lost_promise(scribe, journal):
    await scribe.remove("quiet")
    assert await faults_of(scribe.store) == []
    await run_sql(journal, "DELETE FROM promise")
    assert "pocket/a lacks event 3" in "\n".join(await faults_of(scribe.store))


async def test_a_wholly_lost_stream_is_not_taken_for_a_removed_one(scribe, journal):
    await scribe.fulfil()
    await scribe.commit(new=[-1], z=[1])
    await scribe.remove("quiet")
    assert await faults_of(scribe.store) == []
    await run_sql(journal, "DELETE FROM promise")
    assert "pocket/new lacks event 1" in "\n".join(await faults_of(scribe.store))
    scribe._versions.clear()
    await scribe.book("new", 5)
    assert "pocket/new lacks event 1" in "\n".join(await faults_of(scribe.store))


@pytest.mark.parametrize("seeds", [range(3), slow(range(3, 20)), pytest.param(range(20, 300), marks=pytest.mark.long)])
async def test_writes_and_retention_between_its_reads_raise_no_alarm(seeds, monkeypatch):
    monkeypatch.setattr(verifying, "_SUMS", 64)
    for seed in seeds:
        chance = random.Random(seed)
        scribe = await scribe_of(WatchedJournal(), shards=chance.choice([1, 5]))
        scribe.trims = True
        for _ in range(60):
            await scribe.anything(chance, removes=seed % 2)
        interleave(scribe, chance, removes=seed % 2)
        # The scribe stores no deletion before it removes a stream, so the other checks may object.
        assert [each for each in await faults_of(scribe.store) if "transaction" in each or "promise" in each] == [], (
            seed
        )


@pytest.mark.parametrize("uses_transactions", [False, True])
async def test_whole_transactions_cost_no_look_up(uses_transactions):
    store = WatchedJournal()
    async with ActorSystem(store, shards=4) as system:
        chance = random.Random(1)
        await system.get(Pocket, "a").book([1])
        await asyncio.gather(*(transfer(system, chance) for _ in range(20 * uses_transactions)))
        store.reads = 0
        await survey(store, ignored)
        plain, store.reads = store.reads, 0
        assert await faults_of(store) == []
        assert store.reads == plain + 1  # One read finds that there is no promise.


async def test_expired_records_without_events_cost_no_look_up():
    store = WatchedJournal()
    scribe = await scribe_of(store)
    for _ in range(20):
        await scribe.commit(a=[-1], rate=[], z=[1])
        await scribe.fulfil()
    await scribe.remove("rate")
    store.reads = 0
    await survey(store, ignored)
    plain, store.reads = store.reads, 0
    assert await faults_of(store) == []
    assert store.reads == plain + 1


@pytest.mark.parametrize("last", [[], [1]])
async def test_an_expired_record_does_not_hide_a_lost_promise(scribe, journal, last):
    await scribe.fulfil()
    await scribe.commit(a=[-1], rate=[], z=last)
    await scribe.fulfil("rate")
    await scribe.remove("rate")
    await run_sql(journal, "DELETE FROM promise")
    assert "pocket/a lacks event 4" in "\n".join(await faults_of(scribe.store))


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite")
async def test_a_journal_in_use_passes_with_rejections_retention_and_an_archive(journal, tmp_path):
    chance, clock, stopped = random.Random(1), MovableClock(), False

    async def pay():
        while not stopped:
            await transfer(system, chance)
            await asyncio.sleep(0.05)

    async def check():
        assert await faults_of(system.store) == []

    async with ActorSystem(journal, shards=4, clock=clock) as system:
        a, b, c = (system.get(Pocket, id) for id in "abc")
        await atomically(a.book([-1, -2]), b.book([1]), c.book([2]), idempotency_key="kept")
        await atomically(a.book([-4]), a.close(), b.book([4]), c.book([]))
        with pytest.raises(Rejected):
            await atomically(a.book([1]), b.refuse(), idempotency_key="rejected")
        payers = asyncio.gather(*(pay() for _ in range(3)))
        try:
            for _ in range(3):
                await check()
        finally:
            stopped = True
            await payers
        clock.skip(days=40)
        await system.retention.sweep()
        assert system.counters.records_removed >= 3
        await check()
        later = datetime.now(UTC) + timedelta(days=90)
        await archive_journal(system.store, to=tmp_path / "cold", older_than=timedelta(days=2), now=later)
        await atomically(a.book([-8]), b.book([8]))
        await check()
        ledger = Ledger()
        await decide(system, f"sqlite:///{tmp_path}/tables.db", ledger, "accept-loss", "ledger")
        async with Projections(system, f"sqlite:///{tmp_path}/tables.db", [ledger]) as tables:
            await tables.caught_up(ledger)
            rows = await ask(tables, "SELECT pocket, cents FROM ledger WHERE pocket IN ('a', 'b', 'c')")
        assert sorted(rows) == [("a", -8), ("b", 1), ("b", 4), ("b", 8), ("c", 2)]
