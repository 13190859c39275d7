"""A release that keeps a table's version learns whether other code has computed its rows."""

from itertools import count

import pytest

from actorkit import ActorSystem
from actorkit.projection import Projections, Table, key, on
from actorkit.projection.database.kept import LISTS_SKIPPED
from actorkit.projection.events import Sources
from actorkit.projection.running.handler_code import HandlerCode, changed_handlers
from tests.analysis.conftest import load  # noqa: F401 - a fixture
from tests.projection.boxes import Box, Put
from tests.projection.kit import cli, run
from tests.projection.pools import Pool, Renamed, Reserved

pytestmark = pytest.mark.thorough
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)

SHOP = """
from actorkit import Event, PersistentActor, State, added, applies, command
from actorkit.projection import Table, key, on

RATE = 1

class Sold(Event):
    units: int
    # field

class Lent(Event):
    units: int

class Nothing(State):
    @applies(Sold)
    def sold(self, event: Sold) -> None: ...

    @applies(Lent)
    def lent(self, event: Lent) -> None: ...

class Product(PersistentActor[Nothing, Sold | Lent], name="changed.product"):
    @command
    def sell(self, values: list[int]) -> None:
        self.emit(Sold(*values))

class Sales(Table, entity=Product):
    id: str = key()
    sold: int = 0

    def add(self, units):
        self.sold += units * RATE

    @on(Sold)
    def handle(self, event):
        self.add(event.units)
"""
ADDS_FIELD = ("# field", "free: int = added(default=0, name='gratis')")
READS_FIELD = ("event.units", "event.units - event.free")


@pytest.fixture
def shop(load):  # noqa: F811
    numbers = count()

    def release(*edits):
        source = SHOP
        for old, new in edits:
            assert old in source
            source = source.replace(old, new)
        return load(f"changed_shop_{next(numbers)}", source)

    return release


def warning_after(releases, stored):
    for release in releases:
        sources = Sources(release.Sales, release.Sales.handlers, [release.Product])
        stored |= HandlerCode(sources).missing_marks(stored) | sources.names
    return changed_handlers("sales", 1, stored)


@pytest.mark.parametrize(
    ("edit", "is_reported"),
    [
        (("event.units", "-event.units"), True),
        (("+=", "-="), True),
        (("RATE = 1", "RATE = 100"), True),
        (("sold: int = 0", "sold: int = 1"), True),
        (("@on(Sold)", "@on(Sold, when=lambda event: event.units > 1)"), True),
        (("RATE = 1", "# A comment.\nOTHER = 2\nRATE = 1"), False),
        (("@on(Sold)", "@on(Sold, Lent)"), False),
        (("@on(Sold)", "@on(Lent)\n    def lent(self, event): ...\n    @on(Sold)"), False),
        (("entity=Product", "entity=Product, indexes=['sold']"), False),
        (("Sold(*values)", "Sold(1)"), False),
        (ADDS_FIELD, False),
    ],
)
def test_only_an_edit_of_code_that_a_handler_uses_is_reported(shop, edit, is_reported):
    assert bool(warning_after([shop(), shop(edit)], {LISTS_SKIPPED})) == is_reported


def test_an_added_handler_is_reported_if_an_earlier_actorkit_has_built_the_table(shop):
    stored = {"changed.product/Sold"}
    assert warning_after([shop()], stored) == ""
    assert "for changed.product/Lent have" in warning_after([shop(("@on(Sold)", "@on(Sold, Lent)"))], stored)


async def problem_of(system, url, table):
    async with Projections(system, url, [table]) as tables:
        await tables.caught_up(table)
        return await tables.problem(table)


@on_sqlite
async def test_a_changed_handler_is_listed_until_a_rebuild_and_stops_nothing(shop, url):
    old = shop()
    new = shop(("RATE = 1", "RATE = 100"))
    async with ActorSystem("memory://", shards=1, entities=[new.Product]) as system:
        await system.get(new.Product, "p").sell([1])
        await run(system, url, old.Sales)
        assert await problem_of(system, url, new.Sales) == ""
        await cli(url, "resume", "sales")
        assert "changed.product/Sold have changed" in (await cli(url, "list")).output
        await cli(url, "rebuild", "sales")
        assert await run(system, url, new.Sales, "SELECT sold FROM sales") == [(100,)]
        assert "have changed" not in (await cli(url, "list")).output


@on_sqlite
async def test_a_field_that_old_code_has_ignored_is_reported_by_the_release_that_reads_it(shop, url):
    old = shop()
    indifferent = shop(ADDS_FIELD)
    new = shop(ADDS_FIELD, READS_FIELD)
    async with ActorSystem("memory://", shards=1, entities=[new.Product]) as system:
        await system.get(new.Product, "p").sell([5, 0])
        await run(system, url, old.Sales)
        assert await problem_of(system, url, new.Sales) == ""
        await system.get(new.Product, "p").sell([5, 2])
        await run(system, url, old.Sales)
        assert await problem_of(system, url, indifferent.Sales) == ""
        assert "changed.product/Sold.gratis" in await problem_of(system, url, new.Sales)


class Held(Table, name="held"):
    pool: str = key()
    name: str = ""

    @on(Reserved)
    def reserved(self, event: Reserved) -> None: ...


class Named(Held, name="held"):
    @on(Renamed)
    def renamed(self, event: Renamed) -> None:
        self.name = event.name


@pytest.mark.long_cases("sqlite")
async def test_a_handler_for_a_stored_event_is_reported_until_that_is_accepted(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await system.get(Pool, "p").rename("early")
        await run(system, url, Held)
        assert (await cli(url, "accept", "held")).exit_code == 0
        assert "projected.renamed" in await problem_of(system, url, Named)
        await cli(url, "accept", "held")
        assert await problem_of(system, url, Named) == ""


@on_sqlite
async def test_a_handler_for_another_entity_type_is_reported(url):
    class Boxes(Table, name="held", entity=Box):
        pool: str = key()
        name: str = ""

        @on(Put)
        def put(self, event: Put) -> None: ...

    async with ActorSystem("memory://", shards=1, entities=[Pool, Box]) as system:
        await system.get(Box, "b").put(1)
        await run(system, url, Held)
        assert "trouble.box/trouble.put" in await problem_of(system, url, Boxes)


@on_sqlite
async def test_an_event_that_a_rollback_has_given_up_is_reported_in_the_next_deploy(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await run(system, url, Named)
        await system.get(Pool, "p").rename("late")
        assert "dead letter" in await problem_of(system, url, Held)
        await cli(url, "resume", "held")
        assert await problem_of(system, url, Held) == ""
        assert "projected.renamed" in await problem_of(system, url, Named)


@on_sqlite
async def test_an_event_behind_a_dead_letter_is_not_skipped(url):
    class Failing(Held, name="held"):
        @on(Reserved)
        def reserved(self, event: Reserved) -> None:
            raise ValueError

    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await system.get(Pool, "p").reserve(1)
        await system.get(Pool, "p").rename("behind")
        await run(system, url, Failing)
        assert await problem_of(system, url, Named) == ""
        assert await run(system, url, Named, "SELECT name FROM held") == [("behind",)]
