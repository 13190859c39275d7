"""A table with a row for each child of an entity."""

import asyncio
import random
import shutil
from datetime import date, datetime
from enum import Enum
from itertools import count
from uuid import UUID

import msgspec
import pytest
import sqlalchemy as sa

from actorkit import ActorSystem, Deleted, Event, PersistentActor, Sealed, State, Vault, applies, command
from actorkit._node.admin.projections import set_paused
from actorkit.errors import DeclarationError
from actorkit.projection import (
    Projection,
    Projections,
    ProjectionSettings,
    ProjectionStopped,
    Table,
    child_key,
    key,
    on,
)
from actorkit.projection.database.engine import engine_of
from actorkit.projection.database.kept import STATE
from actorkit.projection.rows import children, row_store
from actorkit.projection.tools import verifying
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import ask, is_soon
from tests.projection.carts import BROKEN, Added, Cart, Cleared, Filled, Line, Lines, Reduced, Removed, Replaced, change
from tests.projection.kit import SHOWN, cli, run
from tests.support.tiers import slow_after

UNITS = "SELECT cart, sku, units FROM lines ORDER BY cart, sku"


@pytest.fixture
async def system(monkeypatch):
    monkeypatch.setattr(row_store, "_PAGE_ROWS", 2)
    monkeypatch.setattr(children, "_SLICE_CALLS", 7)
    monkeypatch.setattr(children, "_ALL_CHILDREN_CALLS", 2)
    monkeypatch.setattr(verifying, "_PAGE", 5)
    async with ActorSystem("memory://", shards=2, entities=[Cart]) as system:
        yield system
    BROKEN.clear()


async def differences(system, tables, table=Lines):
    return (await verify_table(system.store, tables.engine, table, lambda *_: None))[2]


def keyed_by(annotation, child, **options):
    """A table whose child key has this type."""

    @on(Added, child=child)
    def added(self, event):
        self.units += event.units

    @on(Reduced, all_children=True)
    def reduced(self, event):
        self.units -= event.units
        if self.units <= 0:
            self.delete()

    body = {"child": key(), "id": child_key(), "units": 0, "added": added, "reduced": reduced}
    body["__annotations__"] = {"child": str, "id": annotation, "units": int}
    return type(Table)("Lines", (Table,), body, **options)


def test_the_fixture_gives_the_children(table_rows):
    events = [Filled([Line("tea", 1), Line("jam", 2), Line("tea", 4)]), Added("egg", 6), Removed("jam")]
    assert [(row.sku, row.units) for row in table_rows.given(Lines, *events)] == [("tea", 5), ("egg", 6)]
    assert table_rows.given(Lines, *events, Cleared()) == []
    with pytest.raises(TypeError, match="child key sku is None"):
        table_rows.given(Lines, Added(None, 1))


def generated_event(rng):
    skus = ["", "tea", "Tea", "tea ", "1", "01", "é😀", "e\u0301😀", '"\\', "NULL"]
    lines = [Line(rng.choice(skus), rng.randint(1, 9)) for _ in range(rng.randrange(6))]
    added = Added(rng.choice(skus), rng.randint(1, 9))
    events = [added, Filled(lines, ["filled"]), Removed(rng.choice(skus)), Reduced(2), Replaced(lines), Cleared()]
    return rng.choices(events, [8, 8, 3, 3, 1, 1])[0]


def modelled(lines, event):
    """The reference: the units and tags of each product after an event."""
    lines = {} if isinstance(event, Cleared | Replaced) else dict(lines)
    if isinstance(event, Added):
        units, tags = lines.get(event.sku, (0, []))
        lines[event.sku] = units + event.units, [*tags, "added"]
    elif isinstance(event, Filled | Replaced):
        for line in event.lines:
            lines[line.sku] = lines.get(line.sku, (0, []))[0] + line.units, getattr(event, "tags", [])
    elif isinstance(event, Removed):
        lines.pop(event.sku, None)
    elif isinstance(event, Reduced):
        lines = {sku: (units - event.units, tags) for sku, (units, tags) in lines.items() if units > event.units}
    return lines


async def change_at_random(system, rng, model, commands):
    for _ in range(commands):
        id = rng.choice("abcd")
        if rng.random() < 0.05:
            await system.get(Cart, id).close()
            model.pop(id, None)
            continue
        events = [generated_event(rng) for _ in range(rng.randint(1, 3))]
        await change(system, id, *events)
        for event in events:
            model[id] = modelled(model.get(id, {}), event)


async def assert_equals_model(system, tables, model):
    await tables.caught_up(Lines)
    async with tables.engine.connect() as db:
        rows = (await db.execute(sa.select(tables.table(Lines)))).all()
    expected = {(id, sku): line for id, lines in model.items() for sku, line in lines.items()}
    assert {(row.cart, row.sku): (row.units, row.tags) for row in rows} == expected
    assert await differences(system, tables) == []


@pytest.mark.thorough
@pytest.mark.heavy_cases("*-1")
@pytest.mark.parametrize("seed", slow_after(1, range(12), long_after=2))
async def test_generated_events_give_the_rows_of_the_model_in_batches_of_any_size(system, url, table_rows, seed):
    rng = random.Random(seed)
    model = {}
    for events_max in (1_000, 1, 7, 1_000):
        await change_at_random(system, rng, model, 15)
        async with Projections(system, url, [Lines], settings=ProjectionSettings(events_max=events_max)) as tables:
            await assert_equals_model(system, tables, model)
    for id, lines in model.items():
        assert {row.sku: (row.units, row.tags) for row in await table_rows.of(system, Lines, id)} == lines


class Died(BaseException):
    """Ends the projector in the middle of a batch."""


@pytest.mark.slow
@pytest.mark.long_cases("postgresql")
async def test_each_event_counts_once_whichever_statement_is_the_last(system, url):
    rng = random.Random(1)
    model = {}

    async def die_at(statement):
        died = asyncio.Event()
        statements = count(1)

        def die(connection, cursor, sql, *_):
            if died.is_set() or ("lines_1" in sql and next(statements) == statement):
                died.set()
                raise Died

        tables = Projections(system, url, [Lines])
        async with tables:
            await tables.caught_up(Lines)
            sa.event.listen(tables.engine.sync_engine, "before_cursor_execute", die)
            events = [Filled([Line(sku, 3) for sku in "vwxyz"]), Reduced(1), Removed("tea")]
            await change(system, "a", *events)
            for event in events:
                model["a"] = modelled(model.get("a", {}), event)
            waits = [asyncio.create_task(each) for each in (died.wait(), tables.caught_up(Lines))]
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for each in waits:
                each.cancel()
            await asyncio.gather(*waits, return_exceptions=True)
            sa.event.remove(tables.engine.sync_engine, "before_cursor_execute", die)
        return died.is_set()

    for statement in count(1):
        await change_at_random(system, rng, model, 3)
        if not await die_at(statement):
            break
    assert statement > 3
    async with Projections(system, url, [Lines]) as tables:
        await assert_equals_model(system, tables, model)


@pytest.mark.long_cases("sqlite-all", "postgresql-each")
@pytest.mark.thorough
@pytest.mark.parametrize("failing", [Filled([Line("egg", 1), Line("tea", 1)]), Reduced(-1)], ids=["each", "all"])
async def test_an_event_that_fails_for_one_child_changes_none_until_it_is_retried(system, url, failing):
    await change(system, "a", Added("egg", 1), Added("ham", 1), Added("jam", 1), Added("tea", 1))
    async with Projections(system, url, [Lines]) as tables:
        BROKEN.add("tea")  # Before the start, it would count as other code.
        await change(system, "a", Removed("ham"), failing, Removed("jam"))
        await change(system, "b", Added("tea", 7))
        await tables.caught_up(Lines)
        assert await ask(tables, UNITS) == [("a", "egg", 1), ("a", "jam", 1), ("a", "tea", 1), ("b", "tea", 7)]
        assert await ask(tables, "SELECT sequence FROM actorkit_dead_letter") == [(6,)]
    BROKEN.clear()
    async with Projections(system, url, [Lines]) as tables:
        await is_soon(tables, UNITS, [("a", "egg", 2), ("a", "tea", 2), ("b", "tea", 7)])


@pytest.mark.thorough
async def test_a_bad_key_is_a_dead_letter_that_says_why(system, url):
    bad = {"is None": None, "is 7, not a str": 7, "over 1000 bytes": "é" * 501, "NUL": "a\0b"}
    for why, sku in bad.items():
        await change(system, why, Added("before", 1), Added(sku, 1), Added("after", 1))
    async with Projections(system, url, [Lines]) as tables:
        await tables.caught_up(Lines)
        assert await ask(tables, "SELECT sku FROM lines") == [("before",)] * 4
        letters = await ask(tables, "SELECT stream, error FROM actorkit_dead_letter")
        assert len(letters) == 4
        for stream, error in letters:
            assert stream.decode().partition("/")[2] in error
    lenient = keyed_by(str, lambda event: repr(event.sku)[:9], version=2)
    assert await run(system, url, lenient, "SELECT count(*) FROM lines") == [(12,)]


@pytest.mark.long_cases("postgresql")
async def test_a_key_function_that_raises_stops_only_its_entity(system, url):
    keys = {"raises": 0, "beyond 64 bits": 1, "a bool": 2, "good": 3}
    for id, sku in keys.items():
        await change(system, id, Added(sku, 1))
    table = keyed_by(int, lambda event: {1: 2**63, 2: True, 3: 1}[event.sku])
    assert await run(system, url, table, "SELECT child, id FROM lines") == [("good", 1)]
    errors = dict(await run(system, url, table, "SELECT stream, error FROM actorkit_dead_letter"))
    assert "KeyError" in errors[b"children.cart/raises"]
    assert "64 bits" in errors[b"children.cart/beyond 64 bits"]
    assert "is True" in errors[b"children.cart/a bool"]


@pytest.mark.long_cases("postgresql")
async def test_an_event_that_when_leaves_out_names_and_replaces_nothing(system, url):
    class Last(Table):
        cart: str = key()
        sku: str = child_key()

        @on(Added, when=lambda event: event.units > 0, child=lambda event: event.sku, replace=True)
        def added(self, event: Added) -> None: ...

    await change(system, "a", Added("tea", 1), Added("jam", 1), Added(None, 0))
    async with Projections(system, url, [Last]) as tables:
        await tables.caught_up(Last)
        assert await ask(tables, "SELECT sku FROM last") == [("jam",)]
        assert await differences(system, tables, Last) == []


@pytest.mark.long_cases("postgresql")
async def test_the_event_loop_runs_between_the_slices_of_a_large_batch(system, url):
    turns = []
    loop = asyncio.get_running_loop()
    calls = []

    class Counted(Table):
        cart: str = key()
        sku: str = child_key()

        def count(self):
            calls.append(len(turns))
            loop.call_soon(turns.append, None)

        @on(Filled, each=lambda event: event.lines, child=lambda line: line.sku)
        def filled(self, event: Filled, line: Line) -> None:
            self.count()

        @on(Reduced, all_children=True)
        def reduced(self, event: Reduced) -> None:
            self.count()

    await change(system, "a", Filled([Line(str(n % 2), 1) for n in range(50)]), *[Reduced(1)] * 25)
    await run(system, url, Counted)
    assert len(calls) == 100
    assert max(map(calls.count, calls)) <= 8


@pytest.mark.slow
@pytest.mark.long_cases("postgresql")
async def test_an_event_may_name_more_children_than_a_statement_has_parameters(url):
    async with ActorSystem("memory://", entities=[Cart]) as system:
        await change(system, "a", Filled([Line(str(n), 1) for n in range(33_000)]))
        assert await run(system, url, Lines, "SELECT count(*) FROM lines") == [(33_000,)]


def with_keys(**keys):
    """A table with the columns a, b and n, of which these are keys."""
    options = {"child": str} if "child" in keys.values() else {}
    kinds = {"id": key, "version": lambda: key(int), "child": child_key}
    body = {"a": "", "b": "", "n": 0} | {name: kinds[kind]() for name, kind in keys.items()}
    body["added"] = on(Added, **options)(lambda self, event: None)
    body["__annotations__"] = {"a": str, "b": str, "n": int}
    return type(Table)("Keyed", (Table,), body)


@pytest.mark.long_cases("sqlite-child to *", "sqlite-swapped", "postgresql-* to child")
@pytest.mark.thorough
@pytest.mark.parametrize(
    "tables",
    [
        (with_keys(a="id"), with_keys(a="id", b="child")),
        (with_keys(a="id", n="version"), with_keys(a="id", n="child")),
        (with_keys(a="id", n="child"), with_keys(a="id", n="version")),
        (with_keys(a="id", b="child"), with_keys(a="child", b="id")),
    ],
    ids=["plain to child", "version to child", "child to version", "swapped"],
)
async def test_other_keys_get_a_new_version(system, url, tables):
    await run(system, url, tables[0])
    assert await run(system, url, tables[1], SHOWN) == [(2,)]


@pytest.mark.thorough
@pytest.mark.long_cases("postgresql")
async def test_a_table_that_was_resumed_while_no_process_ran_starts_with_its_own_keys_only(system, url):
    table = with_keys(a="id", b="child")
    await run(system, url, table)
    engine = engine_of(url)
    try:
        await set_paused(engine, "keyed", 1, paused=False)
        assert await run(system, url, with_keys(a="child", b="id"), SHOWN) == [(2,)]
        assert await run(system, url, table, SHOWN) == [(1,)]
        async with engine.begin() as db:  # The command of release 0.3.0 does this.
            await db.execute(sa.update(STATE).values(state="filling", events=[]))
        await run(system, url, table)
    finally:
        await engine.dispose()


class Invited(Event, name="children.invited"):
    seat: int
    mail: Sealed[str]


class Guests(State):
    @applies(Invited)
    def invited(self, event: Invited) -> None: ...


class Party(PersistentActor[Guests, Invited], name="children.party"):
    @command
    def invite(self, seat: int, mail: Sealed[str]) -> None:
        self.emit(Invited(seat, mail))


class Seats(Table):
    party: str = key()
    seat: int = child_key()
    mail: Sealed[str] | None = None

    @on(Invited, child=lambda event: event.seat)
    def invited(self, event: Invited) -> None:
        self.mail = self.mail or event.mail


@pytest.mark.long_cases("sqlite")
@pytest.mark.thorough
async def test_an_erasure_makes_the_sealed_column_of_one_child_unreadable(url, tmp_path):
    async with ActorSystem("memory://", entities=[Party]) as system, Vault(f"sqlite:///{tmp_path}/keys.db") as vault:
        for seat, name in [(1, "ann"), (2, "bob"), (1, "cyd")]:
            await system.get(Party, "p").invite(seat, await vault.seal(name, f"{name}@example.org"))
            await run(system, url, Seats)
        await vault.erase("ann")
        async with Projections(system, url, [Seats]) as tables, tables.engine.connect() as db:
            stored = await db.scalars(sa.select(tables.table(Seats).c.mail).order_by("seat"))
            mails = [await vault.open(msgspec.convert(each, Sealed[str])) for each in stored]
            assert mails == [None, "bob@example.org"]
            assert await differences(system, tables, Seats) == []


@pytest.mark.long_cases("postgresql")
@pytest.mark.slow
async def test_a_rebuild_after_a_restore_removes_the_lost_children(url, tmp_path):
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with ActorSystem(journal, shards=1, entities=[Cart]) as system:
        await change(system, "a", Added("tea", 1))
    shutil.copy(tmp_path / "journal.db", tmp_path / "backup.db")
    async with ActorSystem(journal, entities=[Cart]) as system:
        await change(system, "a", Added("lost", 1), Removed("tea"))
        await run(system, url, Lines)
    shutil.copy(tmp_path / "backup.db", tmp_path / "journal.db")
    async with ActorSystem(journal, entities=[Cart]) as system:
        await change(system, "a", Added("jam", 1), Added("jam", 1), Added("jam", 1))
        with pytest.raises(ProjectionStopped, match="restore"):
            await run(system, url, Lines)
        assert (await cli(url, "rebuild", "lines")).exit_code == 0
        assert await run(system, url, Lines, UNITS) == [("a", "jam", 3), ("a", "tea", 1)]


class Size(Enum):
    S = 1
    M = 2
    L = 3


KEYS = {
    "int": (int, lambda event: event.sku - 1 - 2**63),
    "uuid": (UUID, lambda event: UUID(int=event.sku)),
    "date": (date, lambda event: date(2026, 1, event.sku)),
    "enum": (Size, lambda event: Size(event.sku)),
    "longest": (str, lambda event: random.Random(event.sku).randbytes(500).hex()),
}


@pytest.mark.thorough
async def test_keys_of_each_type_find_their_rows(system, url):
    declared = [keyed_by(*each, name=f"by_{name}") for name, each in KEYS.items()]
    cart = "".join(map(chr, random.Random(0).sample(range(0x20000, 0x2A000), 256)))  # the longest id
    async with Projections(system, url, declared) as tables:
        for events in ([Added(1, 1), Added(2, 2), Added(3, 3)], [Added(2, 10)], [Reduced(1)]):
            await change(system, cart, *events)
            await asyncio.gather(*map(tables.caught_up, declared))
        for table in declared:
            assert await ask(tables, f"SELECT units FROM {table.table_name} ORDER BY units") == [(2,), (11,)]
            assert await differences(system, tables, table) == []


async def test_a_deleted_entity_leaves_the_old_version_too(system, url):
    # The child key of b's row equals the id of the deleted entity.
    await change(system, "a", Added("tea", 1), Added("jam", 1))
    await change(system, "b", Added("a", 1))
    await run(system, url, Lines)
    second = keyed_by(str, lambda event: event.sku, version=2)
    await run(system, url, second)
    await system.get(Cart, "a").close()
    assert await run(system, url, second, "SELECT child, id FROM lines") == [("b", "a")]
    assert await run(system, url, second, "SELECT cart, sku FROM lines_1") == [("b", "a")]


@pytest.mark.thorough
@pytest.mark.usefixtures("quick_checks")
async def test_verify_names_each_wrong_child_once_and_a_rebuild_repairs_them(system, url):
    await change(system, "a", Filled([Line(sku, 1) for sku in "uvwxyz"]))
    damage = ["DELETE FROM lines_1 WHERE sku = 'u'", "UPDATE lines_1 SET units = 5 WHERE sku = 'x'"]
    await run(system, url, Lines, *damage, "INSERT INTO lines_1 VALUES ('extra', 'a', 1, '[]')")
    async with Projections(system, url, [Lines]) as tables:
        missing, changed, extra = await differences(system, tables)
        assert "has None" in missing
        assert "'units': 5" in changed
        assert "'extra'" in extra
        assert (await cli(url, "rebuild", "lines")).exit_code == 0
        await is_soon(tables, UNITS, [("a", sku, 1) for sku in "uvwxyz"])


def test_a_table_can_keep_the_children_of_a_deleted_entity_but_not_change_a_key(table_rows):
    class Kept(Table):
        cart: str = key()
        sku: str = child_key()

        @on(Added, child=lambda event: event.sku)
        def added(self, event: Added) -> None:
            self.sku = self.sku.lower()

        @on(Deleted, all_children=True)
        def deleted(self, event: Deleted) -> None: ...

    assert table_rows.given(Kept, Added("tea", 1), Deleted()) == [Kept(cart="id", sku="tea")]
    with pytest.raises(ValueError, match="changed the key sku"):
        table_rows.given(Kept, Added("Tea", 1))


@pytest.mark.parametrize("annotation", [float, datetime, str | None, tuple[str, int], bool, Sealed[str]])
def test_a_key_type_that_databases_compare_differently_is_refused(table_rows, annotation):
    with pytest.raises(DeclarationError, match=r"Lines\.id"):
        table_rows.given(keyed_by(annotation, str))


def test_a_handler_must_say_which_children_it_means():
    with pytest.raises(DeclarationError, match=r"Forgets\.removed needs child="):

        class Forgets(Table):
            cart: str = key()
            sku: str = child_key()

            @on(Removed)
            def removed(self, event): ...

    with pytest.raises(DeclarationError, match="child_key"):

        class Statements(Projection):
            @on(Removed, child=str)
            async def removed(self, event, db): ...

    for options in ({"each": list}, {"replace": True}, {"child": str, "all_children": True}):
        with pytest.raises(DeclarationError, match="child="):
            on(Removed, **options)(lambda self, event: None)
