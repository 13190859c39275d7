"""Other code has computed the rows: a table is built again by itself, and a projection with its own SQL reports it."""

import asyncio
import json
import os
import sys
from contextlib import AsyncExitStack
from itertools import count

import pytest
import sqlalchemy as sa

from actorkit import ActorSystem
from actorkit._node.admin.projections import resolve_dead_letters
from actorkit.projection import Projection, Projections, Table, key, on
from actorkit.projection.database.versions import Version
from actorkit.projection.events import Sources
from actorkit.projection.logs.event_sources import NodeShards
from actorkit.projection.running import handler_code
from actorkit.projection.running.handler_code import HandlerCode, changed_handlers
from actorkit.projection.tools.verifying import verify_table
from tests.compatibility.history import PREVIOUS_RELEASE, unpack_release
from tests.persistence.user_code.conftest import load  # noqa: F401 - a fixture
from tests.projection.boxes import Box, Put, ask, is_soon
from tests.projection.kit import SHOWN, change_record, cli, run
from tests.projection.pools import Pool, Renamed, Reserved
from tests.support.waiting import PATIENCE_S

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


def warning_after(releases, **stored):
    version = Version(name="sales", version=1, declared=1, origin=1, tables=["sales"], **stored)
    for release in releases:
        sources = Sources(release.Sales, release.Sales.handlers, [release.Product])
        HandlerCode(sources).register(version)
        version.handled = version.handled | sources.names
    return changed_handlers(version)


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
    assert bool(warning_after([shop(), shop(edit)])) == is_reported


def test_an_added_handler_is_reported_if_an_earlier_actorkit_has_built_the_table(shop):
    stored = {"handled": {"changed.product/Sold"}, "lists_skipped": False}
    assert warning_after([shop()], **stored) == ""
    assert "for changed.product/Lent have" in warning_after([shop(("@on(Sold)", "@on(Sold, Lent)"))], **stored)


RATE_100 = ("RATE = 1", "RATE = 100")
SOLD = "SELECT sold FROM sales"
VERSIONS = "SELECT version FROM actorkit_projection ORDER BY version"


@pytest.fixture
def product(shop):
    return shop().Product


@pytest.fixture
async def system(product):
    """A system that has sold one unit of the product p."""
    async with ActorSystem("memory://", shards=2, entities=[product]) as system:
        await system.get(product, "p").sell([1])
        yield system


async def problem_of(system, url, table):
    async with Projections(system, url, [table]) as tables:
        await tables.caught_up(table)
        return await tables.problem(table)


async def test_each_release_gets_the_rows_of_its_own_code(shop, system, url):
    assert await run(system, url, shop().Sales, SOLD) == [(1,)]
    assert await run(system, url, shop(RATE_100).Sales, SOLD) == [(100,)]
    assert await run(system, url, shop().Sales, SOLD) == [(1,)]
    assert await run(
        system, url, shop(RATE_100, ("entity=Product", "entity=Product, indexes=['sold']")).Sales, VERSIONS
    ) == [(1,), (2,)]
    assert "have changed" not in (await cli(url, "list")).output
    raised = shop(RATE_100, ("entity=Product", "entity=Product, version=2"))
    assert await run(system, url, raised.Sales, SHOWN) == [(3,)]


@pytest.mark.long_cases("sqlite")
async def test_a_switch_drops_the_versions_before_the_one_that_it_replaces(shop, system, url):
    for rate in range(1, 6):
        assert await run(system, url, shop(("RATE = 1", f"RATE = {rate}")).Sales, SOLD) == [(rate,)]
    assert await run(system, url, shop(("RATE = 1", "RATE = 5")).Sales, VERSIONS) == [(4,), (5,)]


async def test_releases_that_start_together_get_a_version_each(shop, system, url):
    releases = [shop(("RATE = 1", f"RATE = {rate}")).Sales for rate in (1, 2, 2)]
    async with AsyncExitStack() as stack:
        starts = [stack.enter_async_context(Projections(system, url, [each])) for each in releases]
        sold = []
        for tables, table in zip(await asyncio.gather(*starts), releases, strict=True):
            await tables.caught_up(table, "*", deadline_s=PATIENCE_S)
            sold += await ask(tables, f"SELECT sold FROM {tables.table(table).name}")
        assert sold == [(1,), (2,), (2,)]
        assert await ask(tables, VERSIONS) == [(1,), (2,)]


@on_sqlite
async def test_a_table_that_was_asked_for_before_the_start_is_the_one_of_this_code(shop, system, url):
    await run(system, url, shop().Sales)
    new = shop(RATE_100).Sales
    tables = Projections(system, url, [new])
    query = sa.select(tables.table(new).c.sold)
    async with tables, tables.engine.connect() as db:
        await tables.caught_up(new)
        assert await db.scalar(query) == 100
        assert (await verify_table(system.store, tables.engine, new, lambda *_: None))[2] == []


@on_sqlite
async def test_accept_keeps_the_rows_for_the_code_that_starts_next(shop, system, url):
    await run(system, url, shop().Sales)
    assert (await cli(url, "accept", "sales")).exit_code == 0
    assert await run(system, url, shop(RATE_100).Sales, SOLD) == [(1,)]
    assert await run(system, url, shop(("RATE = 1", "RATE = 7")).Sales, SOLD) == [(7,)]


@pytest.mark.usefixtures("quick_checks")
async def test_accept_gives_a_version_that_is_being_built_the_rows_that_readers_see(shop, product, system, url):
    old = shop().Sales
    new = shop(RATE_100).Sales
    async with Projections(system, url, [old]) as tables:
        await tables.caught_up(old)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(NodeShards, "awaited", lambda _: "the old node has left")
        async with Projections(system, url, [new]) as tables:
            await is_soon(tables, "SELECT sold FROM sales_2", [(100,)])
            result = await cli(url, "accept", "sales")
            assert result.exit_code == 0, result.output
            patch.undo()
            await system.get(product, "p").sell([2])
            await tables.caught_up(new)
            assert await ask(tables, SOLD) == [(201,)]
    assert await run(system, url, new, VERSIONS) == [(1,), (2,)]


@pytest.mark.long_cases("sqlite")
@pytest.mark.usefixtures("quick_checks")
async def test_a_dropped_event_that_still_fails_is_dropped_again(shop, product, system, url):
    fails = ("event.units", "event.units // event.units")
    for units in (0, 5):
        await system.get(product, "p").sell([units])
    old = shop(fails).Sales
    async with Projections(system, url, [old]) as tables:
        await tables.caught_up(old)
        assert await resolve_dead_letters(tables.engine, None, "drop") == 1
        await is_soon(tables, SOLD, [(2,)])
    assert await run(system, url, shop(fails, RATE_100).Sales, SOLD) == [(200,)]


@on_sqlite
async def test_an_edit_in_the_deploy_of_another_python_is_noticed(shop, system, url):
    await run(system, url, shop().Sales)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(handler_code, "_PYTHON", "4.0")
        assert await run(system, url, shop(RATE_100).Sales, SOLD) == [(100,)]
    assert await run(system, url, shop().Sales, SHOWN) == [(1,)]


@on_sqlite
@pytest.mark.parametrize("has_other_hashes", [False, True])
async def test_another_python_alone_continues_the_table(shop, system, url, has_other_hashes):
    def as_earlier_python(stored):
        for name, digests in stored.code.digests.items():
            (digest,) = digests.values()
            stored.code.digests[name] = {"3.0": "other" if has_other_hashes else digest}
        if not has_other_hashes:
            stored.code.files = ""

    async with Projections(system, url, [shop().Sales]) as tables:
        await change_record(tables.engine, as_earlier_python)
    assert await run(system, url, shop().Sales, VERSIONS) == [(1,)]


@pytest.mark.long_cases("postgresql")
async def test_commands_mean_the_version_that_a_rollback_has_returned_to(shop, system, url):
    async def rebuilt():
        return (await cli(url, "rebuild", "sales")).output.partition(" is ")[0]

    for release in (shop(), shop(RATE_100), shop()):
        await run(system, url, release.Sales)
    assert await rebuilt() == "sales 1"
    await run(system, url, shop().Sales)
    await run(system, url, shop(RATE_100).Sales)
    assert await rebuilt() == "sales 2"


@on_sqlite
async def test_no_edit_continues_the_accepted_rows_of_a_replaced_version(shop, system, url):
    await run(system, url, shop().Sales)
    await run(system, url, shop(RATE_100).Sales)
    assert (await cli(url, "accept", "sales", "--version", "1")).exit_code == 0
    assert await run(system, url, shop(("RATE = 1", "RATE = 7")).Sales, SOLD) == [(7,)]


PREVIOUS = """
import asyncio, sys
from actorkit.projection import Projections

async def main():
    async with Projections(sys.argv[1], sys.argv[2], [Sales]) as tables:
        await tables.caught_up(Sales)

asyncio.run(main())
"""


@pytest.mark.slow
@on_sqlite
async def test_an_upgrade_rebuilds_nothing_and_a_rollback_finds_its_own_rows(shop, url, tmp_path):
    """If the upgrade rebuilds, the hashes have changed: see ``handler_code``."""
    release = unpack_release(PREVIOUS_RELEASE, tmp_path / "release")
    (release / "previous.py").write_text(SHOP + PREVIOUS)
    journal = f"sqlite:///{tmp_path}/journal.db"

    async def run_previous():
        environment = {**os.environ, "PYTHONPATH": str(release)}
        command = sys.executable, str(release / "previous.py"), journal, url
        process = await asyncio.create_subprocess_exec(*command, env=environment)
        assert await process.wait() == 0

    product = shop().Product
    async with ActorSystem(journal, shards=2, entities=[product]) as system:
        await system.get(product, "p").sell([1])
        await run_previous()
        assert await run(system, url, shop().Sales, VERSIONS) == [(1,)]
        new = shop(RATE_100).Sales
        assert await run(system, url, new, SOLD) == [(100,)]
        await system.get(product, "p").sell([2])
        await run_previous()
        assert await run(system, url, new, "SELECT old.sold, new.sold FROM sales_1 old, sales new") == [(3, 300)]


@on_sqlite
async def test_a_table_that_two_codes_have_computed_is_built_again(shop, system, url):
    await run(system, url, shop().Sales)
    async with Projections(system, url, [shop().Sales]) as tables:
        await change_record(tables.engine, lambda stored: stored.code.mixed.add("changed.product/Sold"))
    assert await run(system, url, shop().Sales, SHOWN) == [(2,)]


@on_sqlite
async def test_a_field_that_old_code_has_ignored_is_in_the_rows_of_the_release_that_reads_it(shop, url):
    new = shop(ADDS_FIELD, READS_FIELD)
    async with ActorSystem("memory://", shards=1, entities=[new.Product]) as system:
        await system.get(new.Product, "p").sell([5, 2])
        await run(system, url, shop().Sales)
        assert await run(system, url, shop(ADDS_FIELD).Sales, VERSIONS) == [(1,)]
        assert await run(system, url, new.Sales, SOLD) == [(3,)]


class Held(Table, name="held"):
    pool: str = key()
    name: str = ""

    @on(Reserved)
    def reserved(self, event: Reserved) -> None: ...


class Named(Held, name="held"):
    @on(Renamed)
    def renamed(self, event: Renamed) -> None:
        self.name = event.name


NAMES = "SELECT name FROM held"


@on_sqlite
async def test_a_handler_for_a_new_event_continues_the_table(shop, system, url):
    await run(system, url, shop().Sales)
    assert await run(system, url, shop(("@on(Sold)", "@on(Sold, Lent)")).Sales, VERSIONS) == [(1,)]


@on_sqlite
async def test_a_handler_for_a_stored_event_builds_the_table_again(shop, url):
    lends = ("Sold(*values)", "Lent(*values)")
    old = shop(lends)
    async with ActorSystem("memory://", shards=1, entities=[old.Product]) as system:
        await system.get(old.Product, "p").sell([5])
        assert await run(system, url, old.Sales, SOLD) == []
        assert await run(system, url, shop(lends, ("@on(Sold)", "@on(Sold, Lent)")).Sales, SOLD) == [(5,)]


@on_sqlite
async def test_a_removed_handler_leaves_neither_rows_nor_dead_letters(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await system.get(Pool, "p").rename("early")
        await run(system, url, Named)
        await system.get(Pool, "p").rename("late")
        assert await problem_of(system, url, Held) == ""
        assert await run(system, url, Held, NAMES) == []
        assert await run(system, url, Named, NAMES) == [("late",)]


@on_sqlite
async def test_a_table_of_another_entity_type_is_built_again(url):
    class Boxes(Table, name="held", entity=Box):
        pool: str = key()
        name: str = ""

        @on(Put)
        def put(self, event: Put) -> None: ...

    async with ActorSystem("memory://", shards=1, entities=[Pool, Box]) as system:
        await system.get(Box, "b").put(1)
        await system.get(Pool, "p").reserve(1)
        await run(system, url, Held)
        assert await run(system, url, Boxes, "SELECT pool FROM held") == [("b",)]


class Reservations(Projection, name="log"):
    log = sa.Table("log", sa.MetaData(), sa.Column("name", sa.Text))

    @on(Reserved)
    async def reserved(self, event: Reserved, db) -> None: ...


class Names(Reservations, name="log"):
    @on(Renamed)
    async def renamed(self, event: Renamed, db) -> None:
        await db.execute(self.log.insert().values(name=event.name))


class Failing(Reservations, name="log"):
    @on(Reserved)
    async def reserved(self, event: Reserved, db) -> None:
        raise ValueError


@on_sqlite
async def test_a_projections_changed_handler_is_listed_until_a_rebuild_and_stops_nothing(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await run(system, url, Reservations())
        assert await problem_of(system, url, Failing()) == ""
        await cli(url, "resume", "log")
        assert "projected.reserved have changed" in (await cli(url, "list")).output
        assert json.loads((await cli(url, "list", "--json")).stdout)[0]["is_warning"]
        await cli(url, "rebuild", "log")
        assert await run(system, url, Failing(), SHOWN) == [(2,)]
        assert "have changed" not in (await cli(url, "list")).output


@pytest.mark.long_cases("sqlite")
async def test_a_projections_handler_for_a_stored_event_is_reported_until_that_is_accepted(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await system.get(Pool, "p").rename("early")
        await run(system, url, Reservations())
        assert (await cli(url, "accept", "log")).exit_code == 0
        assert "projected.renamed" in await problem_of(system, url, Names())
        await cli(url, "accept", "log")
        assert await problem_of(system, url, Names()) == ""


@on_sqlite
async def test_an_event_that_a_rollback_has_given_up_is_reported_in_the_next_deploy(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await run(system, url, Names())
        await system.get(Pool, "p").rename("late")
        assert "dead letter" in await problem_of(system, url, Reservations())
        await cli(url, "resume", "log")
        assert await problem_of(system, url, Reservations()) == ""
        assert "projected.renamed" in await problem_of(system, url, Names())


@on_sqlite
async def test_an_event_behind_a_dead_letter_is_not_skipped(url):
    async with ActorSystem("memory://", shards=1, entities=[Pool]) as system:
        await system.get(Pool, "p").reserve(1)
        await system.get(Pool, "p").rename("behind")
        await run(system, url, Failing())
        assert await problem_of(system, url, Names()) == ""
        assert await run(system, url, Names(), "SELECT name FROM log") == [("behind",)]
