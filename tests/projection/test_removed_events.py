"""No reader passes events that retention has removed, until an operator accepts the loss."""

from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem, Deleted, Event, PersistentActor, State, applies, command
from actorkit.errors import Unavailable
from actorkit.projection import AtLeastOnce, Projection, Projections, ProjectionStopped, Table, key, on
from tests.projection.boxes import ask
from tests.projection.kit import cli, decide, run
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("quick_checks")]
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
NOTE_REMOVALS = "actorkit.sharding.retention.old_events.note_removals"
UNITS = "SELECT sum(units) FROM line"


class Sold(Event, name="removed.sold"):
    units: int


class Viewed(Event, name="removed.viewed"): ...


class Blank(State):
    @applies(Sold)
    def sold(self, event: Sold) -> None: ...

    @applies(Viewed)
    def viewed(self, event: Viewed) -> None: ...


class Order(PersistentActor[Blank, Sold | Viewed], name="removed.order", keep_deleted=timedelta(days=1)):
    @command
    def sell(self, units: int) -> None:
        self.emit(Sold(units))

    @command
    def view(self) -> None:
        self.emit(Viewed())

    @command
    def close(self) -> None:
        self.delete()


class Draft(PersistentActor[Blank, Sold | Viewed], name="removed.draft", keep_deleted=timedelta(days=1)):
    @command
    def discard(self) -> None:
        self.emit(Sold(100))
        self.delete()


class Mails(AtLeastOnce, name="mails", entities=[Order], everything=True):
    def __init__(self):
        self.sent = []

    @on(Sold)
    async def sold(self, event: Sold) -> None:
        if event.units < 0:
            raise ConnectionError
        self.sent.append(event.units)


def lines(version=1, *, ordered=False):
    class Lines(Projection, version=version, ordered=ordered, entities=[Order]):
        table = sa.Table("line", sa.MetaData(), sa.Column("units", sa.Integer))

        @on(Sold)
        async def sold(self, event: Sold, db) -> None:
            await db.execute(self.table.insert().values(units=event.units))

    return Lines()


class LikeATable(Projection, name="line", entities=[Order]):
    """It has one table of its own name, with an id as the key, and a method for deletions."""

    table = sa.Table("line", sa.MetaData(), sa.Column("id", sa.Text, primary_key=True), sa.Column("units", sa.Integer))

    @on(Sold)
    async def sold(self, event: Sold, db) -> None:
        await db.execute(self.table.insert().values(id="all", units=event.units))

    @on(Deleted)
    async def deleted(self, event: Deleted, db) -> None: ...


def kept(least=1.0):
    """A table that keeps its rows. With ``least=0``, it fails for a sale of no units."""

    class Line(Table, entity=Order):
        id: str = key()
        units: int = 0
        share: float = 0

        @on(Sold)
        def sold(self, event: Sold) -> None:
            self.units += event.units
            self.share = 1 / max(event.units, least)

        @on(Deleted)
        def deleted(self, event: Deleted) -> None: ...

    return Line


class Living(Table, name="line", entity=Order):
    id: str = key()
    units: int = 0

    @on(Sold)
    def sold(self, event: Sold) -> None:
        self.units += event.units


@pytest.fixture(autouse=True)
def prompt_starts(monkeypatch):
    """A start does not wait for a table that is stopped."""
    monkeypatch.setattr("actorkit.projection.projections._BUILD_S", 0)


@pytest.fixture
def clock():
    clock = MovableClock()
    clock.skip(days=-30)
    return clock


@pytest.fixture
async def system(tmp_path, clock):
    async with ActorSystem(f"sqlite:///{tmp_path}/shop.db", shards=1, entities=[Order, Draft], clock=clock) as system:
        yield system


@pytest.fixture
def remove(system, clock):
    """Deletes orders, and lets retention remove their events."""

    async def remove(*ids):
        for id in ids:
            await system.get(Order, id).close()
        clock.skip(days=3)
        await system.retention.sweep()
        for id in ids:
            (first,) = await system.store.read_stream(f"removed.order/{id}", after=0, limit=1)
            assert first.type == Deleted.event_name

    return remove


async def stops_until_accepted(system, url, reader, name, version=1):
    async with Projections(system, url, [reader]) as tables:
        await until(lambda: ask(tables, "SELECT 1 FROM actorkit_projection WHERE journal LIKE '%!events_removed'"))
        with pytest.raises(ProjectionStopped, match=f"actorkit projection accept-loss {name} --version {version}"):
            await tables.caught_up(reader, deadline_s=PATIENCE_S)
        assert (await cli(url, "resume", name)).exit_code == 1
        assert (await cli(url, "accept-loss", name)).exit_code == 0
        await tables.caught_up(reader, deadline_s=PATIENCE_S)
        assert await tables.problem(reader) == ""


@pytest.mark.long_cases("postgresql")
async def test_a_sink_stops_before_each_loss(system, url, remove):
    mails = Mails()
    await run(system, url, mails)
    assert (await cli(url, "accept-loss", "mails")).exit_code == 1
    for id, units in (("a", 1), ("b", 2)):
        await system.get(Order, id).sell(9)
        await system.get(Order, "stays").sell(units)
        await remove(id)
        await stops_until_accepted(system, url, mails, "mails")
    assert mails.sent == [1, 2]


@pytest.mark.long_cases("sqlite-ordered", "sqlite-kept rows", "postgresql-plain")
@pytest.mark.parametrize("reader", [lines(), lines(ordered=True), kept()], ids=["plain", "ordered", "kept rows"])
async def test_a_projection_that_lags_stops(system, url, remove, reader):
    await run(system, url, reader)
    await system.get(Order, "a").sell(9)
    await system.get(Order, "stays").sell(1)
    await remove("a")
    await stops_until_accepted(system, url, reader, "line" if isinstance(reader, type) else "lines")
    assert await run(system, url, reader, UNITS) == [(1,)]


@pytest.mark.long_cases("sqlite")
async def test_a_new_version_that_lacks_events_is_not_shown(system, url, remove):
    await system.get(Order, "a").sell(9)
    await system.get(Order, "stays").sell(1)
    await run(system, url, lines())
    await remove("a")
    new = lines(2)
    async with Projections(system, url, [new]) as tables, tables.engine.connect() as db:
        with pytest.raises(ProjectionStopped):
            await tables.caught_up(new, deadline_s=PATIENCE_S)
        assert await ask(tables, UNITS) == [(10,)]
        total = sa.select(sa.func.sum(tables.table(new).c.units))
        with pytest.raises(Unavailable, match="accept-loss"):
            await db.scalar(total)
        async with Projections(system, url, [lines()]):
            await tables.problem(new)
            assert await db.scalar(total) == 10
    await stops_until_accepted(system, url, new, "lines", 2)
    assert await run(system, url, new, UNITS) == [(1,)]
    await stops_until_accepted(system, url, lines(3), "lines", 3)
    assert await run(system, url, lines(3), "SELECT sum(units) FROM line_1") == [(10,)]


@on_sqlite
@pytest.mark.parametrize(("reader", "name"), [(lines(), "lines"), (LikeATable(), "line"), (kept(), "line")])
async def test_a_rebuild_that_lacks_events_leaves_the_running_version_alone(system, url, remove, reader, name):
    await system.get(Order, "a").sell(9)
    async with Projections(system, url, [reader]) as tables:
        await tables.caught_up(reader, deadline_s=PATIENCE_S)
        await remove("a")
        assert (await cli(url, "rebuild", name)).exit_code == 0
        with pytest.raises(ProjectionStopped, match=f"accept-loss {name} --version 2"):
            await tables.caught_up(reader, deadline_s=PATIENCE_S)
        assert await ask(tables, f"SELECT sum(units) FROM {tables.table(reader)}") == [(9,)]
        assert (await cli(url, "drop", name, "--version", "2")).exit_code == 0
        await tables.caught_up(reader, deadline_s=PATIENCE_S)
        assert await tables.problem(reader) == ""
        assert await ask(tables, UNITS) == [(9,)]


@on_sqlite
async def test_a_removal_without_a_note_stops_a_reader_too(system, url, remove, monkeypatch):
    """Release 0.10.0 writes no notes."""
    await run(system, url, Mails())
    await system.get(Order, "a").sell(9)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(NOTE_REMOVALS, AsyncMock())
        await remove("a")
    await system.get(Order, "b").view()
    await remove("b")
    await stops_until_accepted(system, url, Mails(), "mails")


@on_sqlite
async def test_a_loss_counts_after_keep_deleted_was_taken_off(system, url, remove, monkeypatch):
    await system.get(Order, "a").sell(9)
    await run(system, url, lines())
    await run(system, url, Mails())
    await system.get(Order, "a").sell(1)
    await remove("a")
    monkeypatch.setattr(Order, "__keep__", None)
    await stops_until_accepted(system, url, Mails(), "mails")
    for version in (2, 3):
        await stops_until_accepted(system, url, lines(version), "lines", version)
    assert await run(system, url, lines(3), "SELECT sum(units) FROM line_1") == [(9,)]


@on_sqlite
async def test_an_upgrade_does_not_stop_for_events_that_were_read(system, url, remove, monkeypatch):
    """Release 0.10.0 writes neither marks nor notes."""
    await system.get(Order, "a").sell(9)
    await run(system, url, lines(), "UPDATE actorkit_projection SET record = NULL")
    monkeypatch.setattr(NOTE_REMOVALS, AsyncMock())
    await remove("a")
    assert await run(system, url, lines(), UNITS) == [(9,)]


@on_sqlite
async def test_a_dead_letter_whose_event_is_removed_stops_the_sink(system, url, remove):
    for id in "ab":
        await system.get(Order, id).sell(-1)
    await run(system, url, Mails())
    await remove("a", "b")
    await stops_until_accepted(system, url, Mails(), "mails")


@on_sqlite
@pytest.mark.parametrize("reader", [Mails(), Living], ids=["sink", "deleted rows"])
async def test_a_new_sink_and_a_table_that_deletes_its_rows_start_with_what_there_is(system, url, remove, reader):
    await system.get(Order, "a").sell(9)
    await remove("a")
    assert await run(system, url, reader, "SELECT problem FROM actorkit_projection") == [("",)]


@on_sqlite
@pytest.mark.parametrize("has_retention", [True, False])
@pytest.mark.parametrize(("reader", "name"), [(lines(), "lines"), (kept(), "line")], ids=["projection", "kept rows"])
async def test_a_first_build_that_lacks_events_stops(system, url, remove, monkeypatch, reader, name, has_retention):
    await system.get(Order, "a").sell(9)
    await remove("a")
    if not has_retention:
        monkeypatch.setattr(Order, "__keep__", None)
    await stops_until_accepted(system, url, reader, name)


@on_sqlite
async def test_a_table_that_deletes_its_rows_misses_nothing(system, url, remove):
    await run(system, url, Living)
    await system.get(Order, "a").sell(9)
    await system.get(Order, "stays").sell(1)
    await remove("a")
    assert await run(system, url, Living, UNITS) == [(1,)]


@on_sqlite
@pytest.mark.parametrize("what", ["read before", "of another type", "unhandled", "read before, beside another type"])
async def test_a_sink_passes_removed_events_that_it_does_not_need(system, url, remove, what):
    mails = Mails()
    await system.get(Order, "a").sell(1)
    await run(system, url, mails)
    if "another type" in what:
        await system.get(Draft, "d").discard()
    if what == "unhandled":
        await system.get(Order, "a").view()
    if what == "of another type":
        await remove()
    else:
        await remove("a")
    await system.get(Order, "b").sell(2)
    await run(system, url, mails)
    assert mails.sent == [1, 2]


@pytest.mark.long_cases("sqlite-rollback", "postgresql-correction")
@pytest.mark.parametrize("last", [0.5, 1.0], ids=["correction", "rollback"])
async def test_rows_that_only_a_version_has_which_was_never_shown_are_taken_over(system, url, remove, last):
    await system.get(Order, "free").sell(0)
    await system.get(Order, "a").sell(5)
    await run(system, url, kept())
    await system.get(Order, "a").sell(3)
    await system.get(Order, "b").sell(2)
    await run(system, url, kept(0))
    for id in "ab":
        await system.get(Order, id).close()
    assert await run(system, url, kept(0), UNITS) == [(5,)]
    await remove()
    await decide(system, url, kept(last), "carry-over", "line", "--from", "2")
    assert await run(system, url, kept(last), UNITS) == [(10,)]


@pytest.mark.long_cases("postgresql")
async def test_the_version_with_the_only_copy_of_a_row_stays(system, url, remove):
    class Doubled(Living, name="line", entity=Order):
        doubled: int = 0

    await system.get(Order, "a").sell(5)
    await system.get(Order, "a").close()
    await run(system, url, kept())
    await remove()
    for table in (kept(0.5), kept(0.25)):
        await decide(system, url, table, "carry-over", "line")
        await run(system, url, table)
    for table in (Living, Doubled):
        await run(system, url, table)
    assert await run(system, url, Doubled, "SELECT sum(units) FROM line_3") == [(5,)]
    await decide(system, url, kept(0.1), "carry-over", "line", "--from", "3")
    assert await run(system, url, kept(0.1), UNITS) == [(5,)]


@on_sqlite
async def test_rows_are_taken_over_a_batch_at_a_time(system, url, remove):
    ids = [f"o{number}" for number in range(100)]
    for id in ids:
        await system.get(Order, id).sell(1)
        await system.get(Order, id).close()
    await run(system, url, kept())
    await remove()
    new = kept(0.5)
    await decide(system, url, new, "carry-over", "line")
    statements = []
    tables = Projections(system, url, [new])
    sa.event.listen(tables.engine.sync_engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    async with tables:
        await tables.caught_up(new)
        assert await ask(tables, UNITS) == [(100,)]
    assert len([each for each in statements if "line_1" in each]) < 20
