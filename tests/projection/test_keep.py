"""With ``keep``, a reader that has fallen behind stops, and a table of events copies old rows only if it is told to."""

import asyncio
import shutil
import subprocess
import sys
from unittest.mock import AsyncMock

import pytest

from actorkit.errors import HistoryRemoved, Unavailable
from actorkit.projection import AtLeastOnce, Projections, ProjectionStopped, Table, child_key, key, on
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import ask
from tests.projection.kit import cli, decide, run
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
async def test_a_new_version_can_carry_over_the_rows_of_removed_events(one, url, old, new, rows):
    await one.dock.rent(1)
    await catch_up(one, url, old)
    await one.expire()
    await one.dock.rent(2)
    await catch_up(one, url, old)
    await one.dock.rent(4)
    await one.later(4)
    await decide(one.system, url, new, "carry-over", "rental")
    async with Projections(one.system, url, [new]) as tables:
        await tables.caught_up(new)
        assert await ask(tables, ROWS) == rows
        skipped = []
        found = await verify_table(one.system.store, tables.engine, new, print, on_unverifiable=skipped.append)
        assert found == (0, 0, [])
        assert skipped == ["keep.dock/a"]


async def test_a_rebuild_can_carry_over_the_rows_of_removed_events(one, url):
    await one.dock.rent(1)
    await catch_up(one, url, Sums)
    await one.expire()
    await one.dock.rent(2)
    assert (await cli(url, "rebuild", "rental")).exit_code == 0
    await decide(one.system, url, Sums, "carry-over", "rental")
    assert await run(one.system, url, Sums, ROWS) == [("a", 3)]
    await one.dock.close()
    assert await run(one.system, url, Sums, ROWS) == []


@pytest.mark.long_cases("Sums-False-*", "reader1-True-*")
@on_sqlite
@pytest.mark.parametrize("has_notes", [True, False])
@pytest.mark.parametrize("reader", [Sums, Mails()])
async def test_a_reader_that_has_fallen_behind_stops_until_the_loss_is_accepted(
    one, url, reader, has_notes, monkeypatch
):
    await one.dock.rent(1)
    await catch_up(one, url, reader)
    await one.expire()
    await catch_up(one, url, reader)
    await one.dock.rent(2)
    if not has_notes:
        monkeypatch.setattr("actorkit.sharding.retention.old_events.note_removals", AsyncMock())
    await one.expire()
    assert await one.records() == [(4, STATE)]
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


class Open(Sums, name="rental", entity=Dock):
    @on(Rented)
    def rented(self, event: Rented) -> None:
        self.bikes += event.bikes
        if not self.bikes:
            self.delete()


class RaisedOpen(Open, name="rental", entity=Dock, version=2): ...


@on_sqlite
async def test_an_entity_without_a_row_is_carried_over_too(one, url):
    await one.dock.rent(2)
    await catch_up(one, url, Open)
    await one.expire()
    await one.dock.rent(-2)
    await catch_up(one, url, Open)
    await decide(one.system, url, RaisedOpen, "carry-over", "rental")
    assert await run(one.system, url, RaisedOpen, ROWS) == []


@on_sqlite
async def test_a_table_that_is_added_later_stops_and_has_nothing_to_carry_over(one, url):
    await one.dock.rent(100)
    await one.expire()
    await one.dock.rent(5)
    async with Projections(one.system, url, [Sums]) as tables:
        with pytest.raises(Unavailable, match="accept-loss"):
            str(tables.table(Sums))
    assert "no other version" in (await cli(url, "carry-over", "rental")).output
    await decide(one.system, url, Sums, "accept-loss", "rental")
    assert await run(one.system, url, Sums, ROWS) == [("a", 5)]


@on_sqlite
@pytest.mark.parametrize("later", [[], [7, 7, 7]], ids=["shorter", "diverged"])
async def test_no_row_is_carried_over_from_a_history_that_a_restore_has_replaced(tmp_path, url, later):
    clock = MovableClock()
    clock.skip(days=-30)
    async with station(f"sqlite:///{tmp_path}/docks.db", clock) as one:
        await one.dock.rent(100)
        await catch_up(one, url, Sums)
        await one.expire()
    await asyncio.to_thread(shutil.copy, tmp_path / "docks.db", tmp_path / "restored.db")
    async with station(f"sqlite:///{tmp_path}/docks.db", clock) as one:
        await one.dock.rent(5_000)
        await catch_up(one, url, Sums)
    async with station(f"sqlite:///{tmp_path}/restored.db", clock) as one:
        for bikes in later:
            await one.dock.rent(bikes)
        await decide(one.system, url, DoubledSums, "carry-over", "rental")
        with pytest.raises(ProjectionStopped, match="a restore has lost"):
            await catch_up(one, url, DoubledSums)


@pytest.mark.slow
@on_sqlite
async def test_the_check_of_a_node_tells_which_table_would_stop(one, url, tmp_path):
    async def check(table):
        command = [sys.executable, "-m", "actorkit", "node", "tests.sharding.retention.docks", "--check"]
        command += ["--journal", f"sqlite:///{tmp_path}/docks.db", "--database", url]
        command += ["--projections", f"{__name__}:{table.__name__}"]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)

    await one.dock.rent(1)
    await catch_up(one, url, Sums)
    await one.expire()
    unchanged = await check(Sums)
    assert unchanged.returncode == 0, unchanged.stderr
    assert "Warning" not in unchanged.stderr
    edited = await check(DoubledSums)
    assert edited.returncode == 1
    assert "actorkit projection carry-over rental --version 2" in edited.stderr
    assert await run(one.system, url, Sums, "SELECT version FROM actorkit_projection") == [(1,)]


async def test_the_fixture_does_not_count_only_the_events_that_are_left(one, table_rows):
    await one.dock.rent(100)
    await one.expire()
    await one.dock.rent(5)
    with pytest.raises(HistoryRemoved):
        await table_rows.of(one.system, Sums, "a")
    await one.dock.close(then=3)
    assert await table_rows.of(one.system, Sums, "a") == [Sums(id="a", bikes=3)]
