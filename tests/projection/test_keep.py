"""With ``keep``, a reader that has fallen behind stops, and a rebuilt table keeps what it cannot compute again."""

import pytest

from actorkit.projection import AtLeastOnce, Projections, ProjectionStopped, Table, child_key, key, on
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import ask
from tests.projection.kit import cli, run
from tests.sharding.retention.docks import STATE, Dock, Rented, station
from tests.sharding.retention.kit import MovableClock

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("quick_checks")]
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)
ROWS = "SELECT * FROM rental ORDER BY 1, 2"


class Sums(Table, name="rental", entity=Dock):
    id: str = key()
    bikes: int = 0

    @on(Rented)
    def rented(self, event: Rented) -> None:
        self.bikes += event.bikes


class DoubledSums(Sums, name="rental", entity=Dock):
    @on(Rented)
    def rented(self, event: Rented) -> None:
        self.bikes += 2 * event.bikes


class Steps(Sums, name="rental", entity=Dock):
    number: int = key(int)


class DoubledSteps(DoubledSums, name="rental", entity=Dock):
    number: int = key(int)


class Sizes(Table, name="rental", entity=Dock):
    id: str = key()
    bikes: int = child_key()
    times: int = 0

    @on(Rented, child=lambda event: event.bikes)
    def rented(self, event: Rented) -> None:
        self.times += 1


class DoubledSizes(Sizes, name="rental", entity=Dock):
    @on(Rented, child=lambda event: event.bikes)
    def rented(self, event: Rented) -> None:
        self.times += 2


class Mails(AtLeastOnce, name="mails", entities=[Dock], everything=True):
    @on(Rented)
    async def rented(self, event: Rented) -> None: ...


@pytest.fixture
async def one(tmp_path):
    clock = MovableClock()
    clock.skip(days=-30)
    async with station(f"sqlite:///{tmp_path}/docks.db", clock) as one:
        yield one


async def catch_up(one, url, reader):
    async with Projections(one.system, url, [reader]) as readers:
        await readers.caught_up(reader)


@on_sqlite
@pytest.mark.parametrize(
    ("old", "new", "rows"),
    [
        (Sums, DoubledSums, [("a", 11)]),
        (Steps, DoubledSteps, [("a", 1, 1), ("a", 5, 3), ("a", 13, 4)]),
        (Sizes, DoubledSizes, [("a", 1, 1), ("a", 2, 1), ("a", 4, 2)]),
    ],
)
async def test_a_new_version_takes_over_the_rows_of_removed_events(one, url, old, new, rows):
    await one.dock.rent(1)
    await catch_up(one, url, old)
    await one.expire()
    await one.dock.rent(2)
    await catch_up(one, url, old)
    await one.dock.rent(4)
    await one.later(4)
    async with Projections(one.system, url, [new]) as tables:
        await tables.caught_up(new)
        assert await ask(tables, ROWS) == rows
        skipped = []
        found = await verify_table(one.system.store, tables.engine, new, print, on_unverifiable=skipped.append)
        assert found == (0, 0, [])
        assert skipped == ["keep.dock/a"]


async def test_a_rebuild_keeps_the_rows_of_removed_events(one, url):
    await one.dock.rent(1)
    await catch_up(one, url, Sums)
    await one.expire()
    await one.dock.rent(2)
    assert (await cli(url, "rebuild", "rental")).exit_code == 0
    assert await run(one.system, url, Sums, ROWS) == [("a", 3)]
    await one.dock.close()
    assert await run(one.system, url, Sums, ROWS) == []


@pytest.mark.long_cases("Sums-False-*", "reader1-True-*")
@on_sqlite
@pytest.mark.parametrize("has_notes", [True, False])
@pytest.mark.parametrize("reader", [Sums, Mails()])
async def test_a_reader_that_has_fallen_behind_stops_until_the_loss_is_accepted(one, url, reader, has_notes):
    await one.dock.rent(1)
    await catch_up(one, url, reader)
    await one.expire()
    await catch_up(one, url, reader)
    await one.dock.rent(2)
    await one.expire()
    assert await one.records() == [(4, STATE)]
    if not has_notes:
        # As in a copy of the journal.
        await one.system.store.delete_snapshots("actorkit.removed/keep.dock-0-0")
    with pytest.raises(ProjectionStopped):
        await catch_up(one, url, reader)
    assert (await cli(url, "accept-loss", "rental" if reader is Sums else "mails")).exit_code == 0
    await catch_up(one, url, reader)


@on_sqlite
@pytest.mark.parametrize("reader", [Sums, Mails()])
async def test_a_reader_that_has_caught_up_goes_on_when_its_entity_gets_keep(one, url, reader, monkeypatch):
    await one.dock.rent(1)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(Dock, "__keep__", None)
        earlier_release.setattr(Dock, "__keep_events__", None)
        await catch_up(one, url, reader)
    await one.expire()
    assert await one.records() == [(2, STATE)]
    await one.dock.rent(2)
    async with Projections(one.system, url, [reader]) as readers:
        await readers.caught_up(reader)
        if reader is Sums:
            assert await ask(readers, ROWS) == [("a", 3)]
