"""An ordered projection never shows half of a transaction. Other tables, sinks and views may."""

import asyncio
import random
import sys

import pytest
from prometheus_client import REGISTRY

from actorkit import ActorSystem, Rejected, atomically
from actorkit.journal.sqlite.backup import back_up, restore
from actorkit.journal.tools.copying import copy_journal
from actorkit.journal.urls import journal_from_url
from actorkit.projection import AtLeastOnce, Cause, Projections, ProjectionSettings, Table, key, on
from actorkit.projection.kafka import KafkaSink
from actorkit.projection.running import ordered
from actorkit.projection.tools.verifying import verify_table
from actorkit.testing.faulty_journal import BatchFault, FaultyJournal
from tests.projection.boxes import ask
from tests.projection.conftest import url as url
from tests.projection.kit import cli
from tests.replication.kit import cli as command_line
from tests.support.waiting import until
from tests.transactions.bank import Wallet
from tests.transactions.ledger import Booked, Ledger, Pocket, run_sql, scribe_of, stream, transfer
from tests.transactions.reading import EVENTS, FIRST_BUILD, SMALL, caught_up, stop_at

pytestmark = [pytest.mark.thorough, pytest.mark.asyncio]

on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


@pytest.fixture
def journal(tmp_path):
    return f"sqlite:///{tmp_path}/journal.db"


@pytest.fixture
async def scribe(journal):
    scribe = await scribe_of(journal_from_url(journal), shards=1)
    yield scribe
    await scribe.store.close()


async def total_of(tables):
    """The number of rows, after checking their sum in the same snapshot."""
    [(rows, cents)] = await ask(tables, "SELECT count(*), coalesce(sum(cents), 0) FROM ledger_1")
    assert (cents, rows % 4) == (0, 0)
    return rows


@pytest.mark.verifies("P24")
async def test_the_sum_is_exact_under_load_and_across_a_restart(url):
    chance, ledger, done, shown = random.Random(1), Ledger(), [], 0

    async def pay():
        while not stopped:
            await transfer(system, chance)
            done.append(1)
            # The backlog stays small on a slow machine.
            await until(lambda: stopped or len(done) < shown // 4 + 10)

    async with ActorSystem("memory://", shards=8) as system:
        stopped, payers = False, [asyncio.create_task(pay()) for _ in range(4)]
        try:
            for goal in (20, 60):
                async with Projections(system, url, [ledger], settings=ProjectionSettings(events_max=6)) as tables:
                    while (shown := await total_of(tables)) < goal:
                        assert not any(each.done() for each in payers)
        finally:
            stopped = True
            await asyncio.gather(*payers)
        rows = await caught_up(system, url, settings=ProjectionSettings())
    assert len(set(rows)) == len(rows) == 4 * len(done)
    assert [version for pocket, version, _ in rows if pocket == "fees"] == [*range(1, len(done) + 1)]


@on_sqlite
async def test_handlers_see_the_id_and_a_rejected_transaction_shows_nothing(url):
    delivered, ledger = [], Ledger()

    class Sink(AtLeastOnce, name="sink", everything=True):
        @on(Booked)
        async def booked(self, event: Booked, cause: Cause) -> None:
            delivered.append(cause.transaction)

    async with (
        ActorSystem("memory://", shards=4) as system,
        Projections(system, url, [ledger, sink := Sink()]) as tables,
    ):
        a, b, c = (system.get(Pocket, id) for id in "abc")
        await a.book([5])
        with pytest.raises(Rejected):
            await atomically(a.book([7]), b.refuse(), idempotency_key="rejected")
        await atomically(a.book([-1, -1]), b.book([2]), c.book([]))
        await tables.caught_up(ledger)
        await tables.caught_up(sink)
        single, *ids = [id for (id,) in await ask(tables, "SELECT tx FROM ledger ORDER BY n")]
    assert (single, ids) == (None, [ids[0]] * 3)
    assert ids[0].startswith("tx:")
    assert sorted(delivered, key=bool) == [None, *ids]


class Balances(Table):
    pocket: str = key()
    cents: int = 0

    @on(Booked)
    def booked(self, event: Booked) -> None:
        self.cents += event.cents


@on_sqlite
async def test_it_waits_for_a_promise_and_says_so_while_a_table_shows_half(scribe, journal, url, monkeypatch):
    monkeypatch.setattr(ordered, "_REPORT_AFTER_S", 0)
    await scribe.book("a", 9)
    id, ledger = await scribe.commit(a=[-4], b=[4]), Ledger()
    await scribe.book("b", 1)
    async with Projections(journal, url, [ledger, Balances], settings=SMALL) as tables:
        problem = await until(lambda: tables.problem(ledger))
        assert id in problem
        assert stream("a") in problem
        assert id in (await cli(url, "list")).output
        assert REGISTRY.get_sample_value("actorkit_projection_lag_seconds", {"projection": "ledger"}) > 60
        with pytest.raises(TimeoutError, match=id):
            await tables.reached(ledger, "b", deadline_s=0.3)
        assert await ask(tables, FIRST_BUILD) == [("a", 1, 9)]
        await tables.caught_up(Balances)
        assert await ask(tables, "SELECT * FROM balances ORDER BY 1") == [("a", 9), ("b", 5)]
        assert await verify_table(scribe.store, tables.engine, Balances, lambda *_: None) == (2, 0, [])

        await scribe.fulfil()
        await tables.caught_up(ledger)
        assert await ask(tables, EVENTS) == [("a", 1, 9), ("a", 2, -4), ("b", 1, 4), ("b", 2, 1)]
        assert await tables.problem(ledger) == ""


async def overlap(scribe):
    """Two transactions, whose last shares follow an event that fails."""
    await scribe.commit(a=[-1, -2], z=[3])
    await scribe.commit(b=[-4, -13], c=[7], z=[10])
    await scribe.book("z", 99)
    await scribe.fulfil()
    first, second = [("a", 1, -1), ("a", 2, -2), ("z", 1, 3)], [("b", 1, -4), ("b", 2, -13), ("c", 1, 7), ("z", 2, 10)]
    return first, second, [("z", 3, 99)]


@pytest.mark.heavy_cases("sqlite")
async def test_a_failing_event_holds_back_its_whole_transaction(scribe, journal, url):
    first, second, third = await overlap(scribe)
    assert (await stop_at(-13, journal, url, ProjectionSettings()))[0] == first
    assert await caught_up(journal, url) == first + second + third


@pytest.mark.slow
@pytest.mark.heavy_cases("sqlite")
async def test_dropping_an_event_drops_its_transaction_and_a_rebuild_tries_again(scribe, journal, url):
    first, second, third = await overlap(scribe)
    _, failing = await stop_at(-13, journal, url)
    assert (await command_line("dead-letters", "drop", "--all", "--database", url)).exit_code == 0
    async with Projections(journal, url, [failing], settings=SMALL) as tables:
        await tables.caught_up(failing)
        assert await ask(tables, EVENTS) == first + third
        letters = await ask(tables, "SELECT stream, sequence, state FROM actorkit_dead_letter ORDER BY 1, 2")
    assert letters == [(stream(id).encode(), version, "dropped") for id, version, _ in second]
    assert (await cli(url, "rebuild", "ledger", "--yes")).exit_code == 0
    assert await caught_up(journal, url) == first + second + third


@pytest.mark.slow
@on_sqlite
async def test_a_rebuild_forgets_what_was_applied_ahead(scribe, journal, url):
    first, second, third = await overlap(scribe)
    assert (await stop_at(99, journal, url))[0] == first + second
    assert (await cli(url, "rebuild", "ledger", "--yes")).exit_code == 0
    assert await caught_up(journal, url) == first + second + third


@pytest.mark.slow
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
async def test_a_deferred_constraint_sees_only_whole_transactions(scribe, journal, url):
    await caught_up(journal, url)
    await run_sql(
        url,
        """CREATE FUNCTION balanced() RETURNS trigger LANGUAGE plpgsql AS
            $$ BEGIN ASSERT (SELECT sum(cents) FROM ledger_1) = 0; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER balanced AFTER INSERT ON ledger_1 INITIALLY DEFERRED
            FOR EACH ROW EXECUTE FUNCTION balanced()""",
    )
    first, second, _ = await overlap(scribe)
    assert (await stop_at(None, journal, url, ProjectionSettings()))[0] == first + second


@pytest.mark.slow
@on_sqlite
async def test_it_continues_on_a_copy(scribe, journal, url, tmp_path):
    first, second, third = await overlap(scribe)
    await stop_at(99, journal, url)
    await scribe.store.leave("scribe")
    copy = journal_from_url(f"sqlite:///{tmp_path}/copy.db")
    try:
        assert await copy_journal(scribe.store, copy, in_use=False, progress=lambda *_: None)
    finally:
        await copy.close()
    assert await caught_up(f"sqlite:///{tmp_path}/copy.db", url) == first + second + third


@pytest.mark.slow
@on_sqlite
async def test_shares_that_a_restore_turns_into_promises_again_count_once(scribe, journal, url, tmp_path):
    await scribe.commit(b=[-1], a=[-2, -3], z=[6])
    await scribe.book("z", 99)
    await scribe.store.leave("scribe")
    await asyncio.to_thread(back_up, tmp_path / "journal.db", tmp_path / "backup.db", lambda *_: None)
    await scribe.fulfil()
    shown, _ = await stop_at(99, journal, url)
    await scribe.store.close()
    await asyncio.to_thread(restore, tmp_path / "journal.db", tmp_path / "backup.db")
    async with ActorSystem(journal) as system:
        await system.get(Pocket, "a").book([50])
        await system.get(Pocket, "b").book([60])
    assert await caught_up(journal, url) == [*shown, ("z", 2, 99), ("a", 3, 50), ("b", 2, 60)]
    assert len(shown) == 4


@pytest.mark.slow
@on_sqlite
async def test_a_damaged_description_stalls_it_before_the_transaction(scribe, journal, url):
    first, *_ = await overlap(scribe)
    await run_sql(journal, "UPDATE record SET outcome = substr(outcome, 2) WHERE log = 2")
    async with Projections(journal, url, [ledger := Ledger()]) as tables:
        assert "journal verify" in await until(lambda: tables.problem(ledger))
        assert await ask(tables, FIRST_BUILD) == first


@pytest.mark.slow
@on_sqlite
async def test_a_share_that_release_0_2_0_has_passed_alone_is_not_repeated(scribe, journal, url):
    async with Projections(journal, url, [Ledger()], settings=SMALL) as tables:
        await until(lambda: ask(tables, "SELECT position FROM actorkit_cursor"), "the cursor is stored")
    await scribe.commit(a=[-1], z=[1])
    await scribe.fulfil()
    await run_sql(url, "UPDATE actorkit_cursor SET position = 1")
    assert await caught_up(journal, url) == [("a", 1, -1)]


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.timeout(300)
@pytest.mark.verifies("P24", "P18")
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
@pytest.mark.short_lease
async def test_the_sum_is_exact_while_nodes_that_write_and_project_are_killed(url, tmp_path):
    nodes = []

    async def start():
        with (tmp_path / "log").open("ab") as log:
            command = sys.executable, "-m", "tests.transactions.paying_node", url
            nodes.append(await asyncio.create_subprocess_exec(*command, stderr=log))

    async with ActorSystem(url, shards=8):
        await caught_up(url, url)
    async with Projections(url, url, []) as reader:
        try:
            await start()
            for _ in range(2):
                await start()
                goal = await total_of(reader) + 160

                async def has_advanced(goal=goal):
                    assert all(node.returncode is None for node in nodes[-2:]), (tmp_path / "log").read_text()
                    return await total_of(reader) >= goal

                await until(has_advanced)
                nodes[-2].kill()
        finally:
            for node in nodes:
                if node.returncode is None:
                    node.kill()
            await asyncio.gather(*(node.wait() for node in nodes))
        async with ActorSystem(url) as system:
            await asyncio.gather(*(system.get(Pocket, id).book([]) for id in ["fees", *map(str, range(30))]))
            rows = await caught_up(url, url, settings=ProjectionSettings())
            logs = [await system.store.read_log(shard, after=0, limit=1 << 30) for shard in range(8)]
        assert await total_of(reader) == len(rows)
    stored = [(each.stream, each.sequence) for log in logs for each in log if each.sequence]
    assert sorted((stream(id), version) for id, version, _ in rows) == sorted(stored)
    assert (await command_line("journal", "verify", url)).exit_code == 0


async def test_a_view_can_show_half_of_a_transaction_but_nothing_uncommitted():
    store = FaultyJournal(journal_from_url("memory://"))
    async with ActorSystem(store, shards=4) as system:
        view, wallets = system.view(Wallet.shown), [system.get(Wallet, id) for id in "ab"]

        def shown():
            return sorted(entry.value for entry in view.items().values())

        await asyncio.gather(*(wallet.deposit(10) for wallet in wallets))
        await until(lambda: shown() == [10, 10])
        store.on_append = lambda batch: BatchFault.HANG
        call = asyncio.ensure_future(atomically(wallets[0].deposit(1), wallets[1].deposit(1)))
        await until(lambda: store.hung)
        assert shown() == [10, 10]
        await store.release_hung()
        await until(lambda: store.hung and shown() == [10, 11])
        assert not call.done()
        store.on_append = None
        await store.release_hung()
        await call
        await until(lambda: shown() == [11, 11])


async def test_messages_for_kafka_name_their_transaction(scribe):
    class Bookings(KafkaSink, name="bookings", topic="bookings", events=[Booked]): ...

    await scribe.book("a", 1)
    id = await scribe.commit(a=[-1], b=[1])
    await scribe.fulfil()
    output, records = Bookings("unused").make_output(SMALL), await scribe.store.read_log(0, after=0, limit=9)
    ids = [dict(output.message(record).headers).get("ce_transaction") for record in records]
    assert ids == [None, id.encode(), id.encode()]
