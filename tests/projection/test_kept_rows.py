"""An operator can carry over the rows that a table keeps of deleted entities whose events retention has removed."""

from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from actorkit import ActorSystem, Deleted, Event, PersistentActor, State, applies, command
from actorkit._node.admin.projections import dead_letters, resolve_dead_letters
from actorkit.errors import JournalUnavailable
from actorkit.projection import Projections, ProjectionSettings, Table, child_key, key, on
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import ask, is_soon
from tests.projection.kit import cli, decide, run
from tests.sharding.retention.kit import MovableClock

on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


class Billed(Event, name="kept.billed"):
    cents: int


class Unbilled(State):
    @applies(Billed)
    def billed(self, event: Billed) -> None: ...


class Tenant(PersistentActor[Unbilled, Billed], name="kept.tenant", keep_deleted=timedelta(days=1)):
    @command
    def bill(self, cents: int) -> None:
        self.emit(Billed(cents))

    @command
    def leave(self) -> None:
        self.delete()


class Revenue(Table):
    id: str = key()
    cents: int = 0

    @on(Billed)
    def billed(self, event: Billed) -> None:
        self.cents += event.cents

    @on(Deleted)
    def deleted(self, event: Deleted) -> None: ...


class Doubled(Revenue, name="revenue"):
    @on(Billed)
    def billed(self, event: Billed) -> None:
        self.cents += 2 * event.cents


class Noted(Doubled, name="revenue", version=2):
    note: str = "none"


class Invoices(Revenue, name="revenue"):
    number: int = key(int)


class DoubledInvoices(Doubled, name="revenue"):
    number: int = key(int)


class Prices(Table, name="revenue"):
    id: str = key()
    cents: int = child_key()
    times: int = 0

    @on(Billed, child=lambda event: event.cents)
    def billed(self, event: Billed) -> None:
        self.times += 1

    @on(Deleted, all_children=True)
    def deleted(self, event: Deleted) -> None: ...


class DoubledPrices(Prices, name="revenue"):
    @on(Billed, child=lambda event: event.cents)
    def billed(self, event: Billed) -> None:
        self.times += 2


class Shop:
    def __init__(self, system, clock):
        self.system = system
        self._clock = clock

    async def bill(self, id, *amounts, leaves=False):
        for cents in amounts:
            await self.system.get(Tenant, id).bill(cents)
        if leaves:
            await self.system.get(Tenant, id).leave()

    async def remove_events_of(self, id):
        self._clock.skip(days=3)
        await self.system.retention.sweep()
        (first,) = await self.system.store.read_stream(f"kept.tenant/{id}", after=0, limit=1)
        assert first.type == Deleted.event_name


@pytest.fixture
async def shop():
    clock = MovableClock()
    clock.skip(days=-9)
    async with ActorSystem("memory://", shards=2, entities=[Tenant], clock=clock) as system:
        yield Shop(system, clock)


ROWS = "SELECT * FROM revenue ORDER BY 1, 2"


async def faults_of(shop, tables, table):
    return (await verify_table(shop.system.store, tables.engine, table, lambda *_: None))[2]


@pytest.mark.long_cases("postgresql")
async def test_a_method_for_deleted_that_changes_nothing_adds_no_row(shop, url):
    await shop.bill("acme", 900, 300, leaves=True)
    await shop.bill("unbilled", leaves=True)
    async with Projections(shop.system, url, [Invoices]) as tables:
        await tables.caught_up(Invoices)
        assert await ask(tables, ROWS) == [("acme", 900, 1), ("acme", 1200, 2)]
        assert await faults_of(shop, tables, Invoices) == []


@pytest.mark.thorough
@on_sqlite
async def test_a_method_for_deleted_that_changes_the_row_stores_it(shop, url):
    class Closing(Invoices, name="revenue"):
        @on(Deleted)
        def deleted(self, event: Deleted) -> None:
            self.cents = 0

    await shop.bill("acme", 900, leaves=True)
    assert await run(shop.system, url, Closing, ROWS) == [("acme", 0, 2), ("acme", 900, 1)]


@pytest.mark.long_cases("sqlite-Noted-*", "postgresql-Doubled-*")
@pytest.mark.verifies("P18")
@pytest.mark.parametrize(
    ("new", "rows"),
    [
        (Doubled, [("acme", 700), ("stays", 10)]),
        pytest.param(Noted, [("acme", 700, "none"), ("stays", 10, "none")], marks=pytest.mark.thorough),
    ],
)
async def test_a_new_version_takes_over_the_rows_whose_events_are_gone(shop, url, new, rows):
    await shop.bill("acme", 700, leaves=True)
    await shop.bill("stays", 5)
    await run(shop.system, url, Revenue)
    await shop.remove_events_of("acme")
    await decide(shop.system, url, new, "carry-over", "revenue")
    with capture_logs() as logs:
        async with Projections(shop.system, url, [new]) as tables:
            await tables.caught_up(new)
            assert await ask(tables, ROWS) == rows
            assert await faults_of(shop, tables, new) == []
    assert "projection.stopped" not in [each["event"] for each in logs]


@pytest.mark.long_cases("sqlite-*-100", "postgresql-*-1")
@pytest.mark.thorough
@pytest.mark.parametrize("events_max", [1, 100])
@pytest.mark.parametrize(
    ("old", "new", "rows"),
    [
        (Revenue, Doubled, [("acme", 700 + 30 + 2 * 1)]),
        (Invoices, DoubledInvoices, [("acme", 700, 1), ("acme", 760, 3), ("acme", 762, 4)]),
        (Prices, DoubledPrices, [("acme", 1, 2), ("acme", 30, 1), ("acme", 700, 1)]),
    ],
)
async def test_an_id_that_was_used_again_counts_each_event_once(shop, url, old, new, rows, events_max):
    await shop.bill("acme", 700, leaves=True)
    await shop.bill("acme", 30)
    await run(shop.system, url, old)
    await shop.remove_events_of("acme")
    await shop.bill("acme", 1)
    await decide(shop.system, url, new, "carry-over", "revenue")
    async with Projections(shop.system, url, [new], settings=ProjectionSettings(events_max=events_max)) as tables:
        await tables.caught_up(new)
        assert await ask(tables, ROWS) == rows


@pytest.mark.long_cases("postgresql")
@pytest.mark.thorough
async def test_a_rollback_gets_the_rows_of_events_that_were_removed_meanwhile(shop, url):
    await shop.bill("acme", 700)
    await run(shop.system, url, Revenue)
    await shop.bill("acme", 30, leaves=True)
    await run(shop.system, url, Doubled)
    await shop.remove_events_of("acme")
    await shop.bill("stays", 5)
    await decide(shop.system, url, Revenue, "carry-over", "revenue")
    assert await run(shop.system, url, Revenue, ROWS) == [("acme", 1460), ("stays", 5)]


@pytest.mark.long_cases("sqlite-rebuild", "postgresql-rebuild twice")
@pytest.mark.thorough
@pytest.mark.parametrize("how", ["rebuild", "rebuild twice"])
async def test_a_rebuild_corrects_the_rows_that_it_can_compute_and_carries_over_the_others(shop, url, how):
    await shop.bill("acme", 700, leaves=True)
    await shop.bill("acme", 30)
    await shop.bill("stays", 5)
    await run(shop.system, url, Revenue, "UPDATE revenue_1 SET cents = 0 WHERE id = 'stays'")
    await shop.remove_events_of("acme")
    for _ in how.split():
        assert (await cli(url, "rebuild", "revenue")).exit_code == 0
    await decide(shop.system, url, Revenue, "carry-over", "revenue")
    assert await run(shop.system, url, Revenue, ROWS) == [("acme", 730), ("stays", 5)]


@pytest.mark.thorough
@on_sqlite
async def test_rows_without_a_position_are_neither_carried_over_nor_dropped(shop, url):
    await shop.bill("acme", 700, leaves=True)
    await run(shop.system, url, Revenue, "DELETE FROM actorkit_cursor")
    await shop.remove_events_of("acme")
    await decide(shop.system, url, Revenue, "accept-loss", "revenue")
    assert await run(shop.system, url, Revenue, ROWS) == []
    assert await run(shop.system, url, Revenue, "SELECT * FROM revenue_1") == [("acme", 700)]


class Renamed(Table, name="revenue"):
    id: str = key()
    total: int = 0

    @on(Billed)
    def billed(self, event: Billed) -> None:
        self.total += event.cents

    @on(Deleted)
    def deleted(self, event: Deleted) -> None: ...


class Textual(Revenue, name="revenue"):
    cents: str = ""


@pytest.mark.long_cases("sqlite-Textual", "postgresql-Renamed", "postgresql-Invoices")
@pytest.mark.thorough
@pytest.mark.usefixtures("quick_checks")
@pytest.mark.parametrize("new", [Renamed, Textual, Invoices])
async def test_rows_that_do_not_fit_keep_the_view_until_they_are_given_up(shop, url, new):
    await shop.bill("acme", 700, leaves=True)
    await run(shop.system, url, Revenue)
    await shop.remove_events_of("acme")
    await decide(shop.system, url, new, "carry-over", "revenue")
    async with Projections(shop.system, url, [new]) as tables:
        await tables.caught_up(new)
        assert await ask(tables, ROWS) == [("acme", 700)]
        (letter,) = await dead_letters(tables.engine)
        assert "revenue_1" in letter.error
        await resolve_dead_letters(tables.engine, None, "drop")
        await is_soon(tables, ROWS, [])


@pytest.mark.thorough
@pytest.mark.usefixtures("quick_checks")
@on_sqlite
async def test_an_outage_of_the_journal_makes_no_dead_letter(shop, url, monkeypatch):
    await shop.bill("acme", 700, leaves=True)
    await run(shop.system, url, Revenue)
    await shop.remove_events_of("acme")
    await decide(shop.system, url, Doubled, "carry-over", "revenue")
    read_starts = shop.system.store.read_starts
    errors = [JournalUnavailable("The database is down.")] * 3

    async def failing(streams, **options):
        if errors:
            raise errors.pop()
        return await read_starts(streams, **options)

    monkeypatch.setattr(shop.system.store, "read_starts", failing)
    assert await run(shop.system, url, Doubled, "SELECT * FROM revenue_2") == [("acme", 700)]
    assert not errors
