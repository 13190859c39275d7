"""A table is never complete and wrong: not after it was dropped, and not in silence for a subclass of an event."""

from datetime import timedelta

import pytest
import sqlalchemy as sa
from structlog.testing import capture_logs

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit.errors import DeclarationError
from actorkit.projection import AtLeastOnce, Projection, Projections, Table, key, on

pytestmark = pytest.mark.thorough


class Sold(Event):
    units: int


class SoldAsGift(Sold):
    pass


class Sales(State):
    @applies(Sold)
    def sold(self, event: Sold) -> None: ...

    @applies(SoldAsGift)
    def sold_as_gift(self, event: SoldAsGift) -> None: ...


class Article(PersistentActor[Sales, Sold | SoldAsGift]):
    @command
    def sell(self, units: int) -> None:
        self.emit(Sold(units))


class Totals(Table):
    article: str = key()
    units: int = 0

    @on(Sold, SoldAsGift)
    def sold(self, event: Sold) -> None:
        self.units += event.units


class Books(Projection):
    credit = sa.Table("credit", sa.MetaData(), sa.Column("units", sa.Integer))
    debit = sa.Table("debit", sa.MetaData(), sa.Column("units", sa.Integer))

    @on(Sold, SoldAsGift)
    async def sold(self, event: Sold, cause, db) -> None:
        for table in (self.credit, self.debit):
            await db.execute(sa.insert(table).values(units=event.units))


class Paid(Event):
    units: int


class Payments(State):
    @applies(Paid)
    def paid(self, event: Paid) -> None: ...


class Basket(PersistentActor[Payments, Paid], name="dropped-basket", keep_deleted=timedelta(days=30)):
    @command
    def pay(self, units: int) -> None:
        self.emit(Paid(units))


class Ledger(Projection):
    entries = sa.Table("entries", sa.MetaData(), sa.Column("units", sa.Integer))
    drafts = sa.Table("drafts", sa.MetaData(), sa.Column("units", sa.Integer))

    @on(Paid)
    async def paid(self, event: Paid, cause, db) -> None:
        for table in (self.entries, self.drafts):
            await db.execute(sa.insert(table).values(units=event.units))


async def sell(system, url, projection, units, *views, then=""):
    """Start the projection, sell, and return the sum in each view."""
    async with Projections(system, url, [projection]) as tables:
        await system.get(Article, "pen").sell(units)
        await tables.caught_up(projection, deadline_s=60)
        assert await tables.problem(projection) == ""
        async with tables.engine.begin() as db:
            sums = [await db.scalar(sa.text(f"SELECT sum(units) FROM {view}")) for view in views]
            if then:
                if db.dialect.name == "postgresql":
                    then += " CASCADE"
                await db.execute(sa.text(then))
    return sums


@pytest.mark.parametrize(("drop", "rebuilds"), [("DROP TABLE totals_1", 1), ("DROP VIEW totals", 0)])
async def test_what_was_dropped_comes_back_whole(url, drop, rebuilds):
    async with ActorSystem("memory://", shards=2) as system:
        await sell(system, url, Totals, 40, then=drop)
        with capture_logs() as logs:
            assert await sell(system, url, Totals, 2, "totals") == [42]
            assert await sell(system, url, Totals, 1, "totals") == [43]
    assert [each["event"] for each in logs].count("projection.rebuilds") == rebuilds


async def test_the_cursors_of_a_deleted_state_row_are_not_used(url):
    async with ActorSystem("memory://", shards=2) as system:
        await sell(system, url, Totals, 40)
        engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=sa.NullPool)
        with engine.begin() as db:
            for statement in ("DROP VIEW totals", "DROP TABLE totals_1", "DELETE FROM actorkit_projection"):
                db.execute(sa.text(statement))
        assert await sell(system, url, Totals, 2, "totals") == [42]


@pytest.mark.long_cases("sqlite")
async def test_the_other_tables_of_a_projection_count_no_event_twice(url):
    books = Books()
    async with ActorSystem("memory://", shards=2) as system:
        await sell(system, url, books, 40, then="DROP TABLE debit_1")
        assert await sell(system, url, books, 2, "credit", "debit") == [42, 42]


@pytest.mark.long_cases("sqlite-dropped1", "postgresql-dropped0")
@pytest.mark.parametrize("dropped", [["drafts"], ["drafts", "entries"]])
async def test_a_dropped_table_is_built_as_the_next_version_and_the_other_tables_stay(url, dropped):
    ledger = Ledger()
    async with ActorSystem("memory://", shards=2) as system:
        await system.get(Basket, "b").pay(40)
        async with Projections(system, url, [ledger]) as tables:
            await tables.caught_up(ledger, deadline_s=60)
            async with tables.engine.begin() as db:
                for name in dropped:
                    await db.execute(sa.text(f"DROP VIEW {name}"))
                    await db.execute(sa.text(f"DROP TABLE {name}_1"))
        async with Projections(system, url, [ledger]) as tables:
            await tables.caught_up(ledger, deadline_s=60)
            async with tables.engine.connect() as db:
                for name in ("entries", "drafts"):
                    assert await db.scalar(sa.text(f"SELECT sum(units) FROM {name}")) == 40
                if "entries" not in dropped:
                    assert await db.scalar(sa.text("SELECT sum(units) FROM entries_1")) == 40


def test_a_table_a_projection_or_a_sink_that_skips_a_subclass_is_refused():
    class Skipping(Table):
        id: str = key()

        @on(Sold)
        def sold(self, event: Sold) -> None: ...

    class SkippingProjection(Projection):
        @on(Sold)
        async def sold(self, event: Sold, db) -> None: ...

    class SkippingSink(AtLeastOnce, name="skipping"):
        @on(Sold)
        async def sold(self, event: Sold) -> None: ...

    for each in (Skipping, SkippingProjection(), SkippingSink()):
        with pytest.raises(DeclarationError, match="SoldAsGift"):
            Projections("memory://", "sqlite:///unused.db", [each])


@pytest.mark.long_cases("sqlite-False", "postgresql-True")
@pytest.mark.usefixtures("quick_checks")
@pytest.mark.parametrize("is_running", [False, True])
async def test_a_table_whose_cursor_was_deleted_counts_no_event_twice(url, is_running):
    delete = "DELETE FROM actorkit_cursor WHERE position > 0"
    async with ActorSystem("memory://", shards=2) as system:
        await sell(system, url, Totals, 10)
        async with Projections(system, url, [Totals]) as tables:
            await tables.caught_up(Totals, deadline_s=60)
            async with tables.engine.begin() as db:
                await db.execute(sa.text(delete))
            if is_running:
                await tables.caught_up(Totals, deadline_s=60)
        assert await sell(system, url, Totals, 1, "totals") == [11]
