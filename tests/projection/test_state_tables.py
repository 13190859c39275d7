"""A table that follows the state of a ``PersistentActor`` has the rows of that state, whatever has happened."""

import asyncio
import random
import shutil
from datetime import timedelta

import pytest
import sqlalchemy as sa
from msgspec import field

from actorkit import ActorSystem, Event, PersistentActor, State, applies, command
from actorkit._node.admin.projections import dead_letters, resolve_dead_letters
from actorkit.errors import DeclarationError
from actorkit.projection import Cause, Projections, ProjectionSettings, Table, child_key, key, on
from actorkit.projection.rows import states
from actorkit.projection.rows.row_store import RowStore
from actorkit.projection.tools.verifying import verify_table
from tests.projection.boxes import ask, is_soon
from tests.projection.kit import SHOWN, cli, run
from tests.sharding.retention.docks import DAY, Dock, Rentals, Tenfold, dock_class, station
from tests.sharding.retention.kit import MovableClock
from tests.support.waiting import PATIENCE_S

pytestmark = pytest.mark.usefixtures("quick_checks")
on_sqlite = pytest.mark.parametrize("url", ["sqlite"], indirect=True)


class Lent(Event, name="states.lent"):
    title: str
    copies: int


class Loans(State):
    copies: dict[str, int] = field(default_factory=dict)
    titles: list[str] = field(default_factory=list)

    @applies(Lent)
    def lent(self, event: Lent) -> None:
        self.titles.append(event.title)
        self.copies[event.title] = self.copies.get(event.title, 0) + event.copies
        if not self.copies[event.title]:
            del self.copies[event.title]


class Member(PersistentActor[Loans, Lent], name="states.member", keep=timedelta(days=1)):
    @command
    def lend(self, titles: list[str], copies: int = 1) -> None:
        self.emit(*(Lent(title, copies) for title in titles))

    @command
    def leave(self) -> None:
        self.delete()


class Borrowers(Table):
    member: str = key()
    books: int = 0

    @on(Loans)
    def changed(self, state: Loans) -> None:
        self.books = sum(state.copies.values())
        if not self.books:
            self.delete()


class Books(Table):
    member: str = key()
    title: str = child_key()
    copies: int = 0

    @on(Loans, each=lambda state: state.copies, child=lambda title: title, replace=True)
    def changed(self, state: Loans, title: str) -> None:
        self.copies = state.copies[title]


@pytest.fixture
def clock():
    clock = MovableClock()
    clock.skip(days=-300)
    return clock


@pytest.fixture
async def system(clock):
    async with ActorSystem("memory://", shards=2, entities=[Member], clock=clock) as system:
        yield system


async def expire(system, clock):
    for hours in (4, 27):
        clock.skip(hours=hours)
        await system.retention.sweep()


def test_the_fixture_gives_the_rows_of_the_state(table_rows):
    events = Lent("emma", 2), Lent("ulysses", 1), Lent("emma", -2)
    assert table_rows.given(Borrowers, *events, id="ann") == [Borrowers(member="ann", books=1)]
    assert table_rows.given(Books, *events, id="ann") == [Books(member="ann", title="ulysses", copies=1)]


def test_a_table_follows_either_the_state_or_events():
    with pytest.raises(DeclarationError, match="only one method"):

        class Both(Borrowers):
            @on(Lent)
            def lent(self, event: Lent) -> None: ...


async def test_a_table_that_is_added_after_a_removal_has_every_entity(system, clock, url, table_rows):
    await system.get(Member, "busy").lend(["emma"], 100)
    await system.get(Member, "quiet").lend(["emma"], 70)
    await expire(system, clock)
    await system.get(Member, "busy").lend(["emma"], 5)
    assert await run(system, url, Borrowers, "SELECT * FROM borrowers ORDER BY 1") == [("busy", 105), ("quiet", 70)]
    assert await table_rows.of(system, Borrowers, "busy") == [Borrowers(member="busy", books=105)]


@pytest.mark.thorough
@pytest.mark.long_cases("postgresql-[12]-*")
@pytest.mark.parametrize(("seed", "memory_bytes"), [(0, 1 << 20), (1, 2_000), (2, 0)])
async def test_generated_histories_give_the_rows_of_the_model(system, clock, url, monkeypatch, seed, memory_bytes):
    monkeypatch.setattr(states, "_MEMORY_BYTES", memory_bytes)
    rng = random.Random(seed)
    model = {}

    async def change():
        member = rng.choice("abcd")
        if rng.random() < 0.15:
            await system.get(Member, member).leave()
            for each in [each for each in model if each[0] == member]:
                del model[each]
            return
        titles = rng.choices("xyz", k=rng.randint(1, 3))
        copies = rng.choice([-1, 1])
        await system.get(Member, member).lend(titles, copies)
        for title in titles:
            model[member, title] = model.get((member, title), 0) + copies

    for _ in range(5):
        for _ in range(rng.randint(0, 10)):
            await change()
        if rng.random() < 0.6:
            await expire(system, clock)
        settings = ProjectionSettings(events_max=rng.choice([1, 3, 100]))
        async with Projections(system, url, [Borrowers, Books], settings=settings) as tables:
            if rng.random() < 0.4:
                assert (await cli(url, "rebuild", "books")).exit_code == 0
            for _ in range(3):
                await change()
                await change()
                await tables.caught_up(Books, deadline_s=PATIENCE_S)
                assert await ask(tables, "SELECT * FROM books ORDER BY 1, 2") == sorted(
                    (*each, copies) for each, copies in model.items() if copies
                )
            await tables.caught_up(Borrowers, deadline_s=PATIENCE_S)
            totals = {id: sum(copies for each, copies in model.items() if each[0] == id) for id in "abcd"}
            assert dict(await ask(tables, "SELECT * FROM borrowers")) == {id: n for id, n in totals.items() if n}
            for table in (Borrowers, Books):
                assert (await verify_table(system.store, tables.engine, table, lambda *_: None))[2] == []


@on_sqlite
async def test_many_events_cost_one_call_and_write_only_the_changed_child(system, url, monkeypatch):
    calls = []
    written = []
    upsert = RowStore.upsert

    async def noting(self, db, rows):
        written.extend(row["title"] for row in rows if "title" in row)
        await upsert(self, db, rows)

    class Counted(Table):
        member: str = key()

        @on(Loans)
        def changed(self, state: Loans) -> None:
            calls.append(len(state.copies))

    monkeypatch.setattr(RowStore, "upsert", noting)
    await system.get(Member, "ann").lend([str(number) for number in range(500)])
    async with Projections(system, url, [Books, Counted]) as tables:
        for table in (Books, Counted):
            await tables.caught_up(table, deadline_s=PATIENCE_S)
        assert calls == [500]
        written.clear()
        monkeypatch.setattr(system.store, "read_starts", None)
        monkeypatch.setattr(system.store, "read_events", None)
        await system.get(Member, "ann").lend(["7"])
        await tables.caught_up(Books, deadline_s=PATIENCE_S)
        assert written == ["7"]


@on_sqlite
async def test_a_handler_that_changes_the_state_changes_no_later_row(system, url):
    class Latest(Table):
        member: str = key()
        earlier: int = 0

        @on(Loans)
        def changed(self, state: Loans) -> None:
            state.titles.pop()
            self.earlier = len(state.titles)

    async with Projections(system, url, [Latest]) as tables:
        for earlier in range(3):
            await system.get(Member, "ann").lend(["emma"])
            await tables.caught_up(Latest, deadline_s=PATIENCE_S)
            assert await ask(tables, "SELECT earlier FROM latest") == [(earlier,)]


@on_sqlite
async def test_the_cause_of_a_state_with_keep_has_nothing_of_an_event(system, url):
    class Changes(Table):
        member: str = key()
        version: int = 0
        by: str = ""

        @on(Loans)
        def changed(self, state: Loans, cause: Cause) -> None:
            self.version = cause.version
            if cause.entity == "bob":
                self.by = cause.by

    for member in ("ann", "bob"):
        await system.get(Member, member).lend(["emma", "emma"])
    async with Projections(system, url, [Changes]) as tables:
        await tables.caught_up(Changes, deadline_s=PATIENCE_S)
        assert await ask(tables, "SELECT member, version FROM changes") == [("ann", 2)]
        (letter,) = await dead_letters(tables.engine)
        assert "has keep" in letter.error


def totals_of(entity, state):
    class Totals(Table, entity=entity):
        dock: str = key()
        total: int = 0

        @on(state)
        def changed(self, state) -> None:
            self.total = state.total

    return Totals


@pytest.mark.thorough
@on_sqlite
async def test_a_changed_applies_method_builds_the_table_again(tmp_path, clock, url):
    journal = f"sqlite:///{tmp_path}/docks.db"
    async with station(journal, clock) as one:
        await one.dock.rent(1)
        assert await run(one.system, url, totals_of(Dock, Rentals), "SELECT total FROM totals") == [(1,)]
    corrected = dock_class(Tenfold, keep=DAY)
    async with station(journal, clock, corrected) as one:
        assert await run(one.system, url, totals_of(corrected, Tenfold), "SELECT total FROM totals") == [(10,)]


@pytest.mark.thorough
@pytest.mark.parametrize("later", [[], [7, 7, 7]], ids=["shorter", "diverged"])
async def test_after_a_restore_the_table_is_right_without_an_operator(tmp_path, clock, url, later):
    table = totals_of(Dock, Rentals)
    async with station(f"sqlite:///{tmp_path}/docks.db", clock) as one:
        await one.dock.rent(100)
        await one.expire()
    await asyncio.to_thread(shutil.copy, tmp_path / "docks.db", tmp_path / "restored.db")
    async with station(f"sqlite:///{tmp_path}/docks.db", clock) as one:
        await one.dock.rent(5_000)
        await run(one.system, url, table)
    async with station(f"sqlite:///{tmp_path}/restored.db", clock) as one:
        for bikes in later:
            await one.dock.rent(bikes)
        async with Projections(one.system, url, [table]) as tables, tables.engine.connect() as db:
            await tables.caught_up(table, deadline_s=PATIENCE_S)
            assert await db.scalar(sa.select(tables.table(table).c.total)) == 100 + sum(later)
            assert await ask(tables, SHOWN) == [(2,)]
            assert await tables.problem(table) == ""


@pytest.mark.thorough
@on_sqlite
async def test_the_next_state_resolves_a_dead_letter_and_a_dropped_state_has_no_row(system, url):
    class Shares(Table):
        member: str = key()
        share: int = 0

        @on(Loans)
        def changed(self, state: Loans) -> None:
            self.share = 12 // sum(state.copies.values())

    async def lend(copies):
        await system.get(Member, "ann").lend(["emma"], copies)
        await tables.caught_up(Shares, deadline_s=PATIENCE_S)

    async with Projections(system, url, [Shares]) as tables:
        for copies in (1, -1, 2):
            await lend(copies)
        await is_soon(tables, "SELECT share FROM shares", [(6,)])
        await lend(-2)
        assert await resolve_dead_letters(tables.engine, None, "drop") == 1
        await is_soon(tables, "SELECT share FROM shares", [])
        assert await verify_table(system.store, tables.engine, Shares, lambda *_: None) == (1, 0, [])
